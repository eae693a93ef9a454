async def handle(reader, writer):
    address, _ = writer.get_extra_info("peername")
    vpc = writer.get_extra_info("vpc")
    writer.write(f"hello {address} of VPC {vpc}\n".encode())
