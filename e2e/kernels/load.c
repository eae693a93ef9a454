/* The only process of a guest that verifier.py boots. It creates the maps and loads the programs of the file /programs,
 * and reports on the second serial port, where no message of the kernel can interrupt it.
 */
#include <errno.h>
#include <linux/bpf.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/reboot.h>
#include <sys/syscall.h>
#include <termios.h>
#include <unistd.h>

#define FIRST_MAP_FD 100 /* as in verifier.py */
#define LOG_STATISTICS 4

static FILE *input;

static void require(int condition, const char *what)
{
	if (!condition) {
		perror(what);
		tcdrain(STDERR_FILENO);
		reboot(RB_AUTOBOOT);
	}
}

static int bpf(int command, union bpf_attr *attr)
{
	return syscall(SYS_bpf, command, attr, sizeof(*attr));
}

static uint32_t read_number(void)
{
	uint32_t number;

	require(fread(&number, sizeof(number), 1, input) == 1, "read /programs");
	return number;
}

/* Read a size and that many bytes. Returns their address; a zero follows them. */
static uintptr_t read_bytes(uint32_t *size)
{
	void *bytes;

	*size = read_number();
	bytes = calloc(*size + 1, 1);
	require(bytes && fread(bytes, 1, *size, input) == *size, "read /programs");
	return (uintptr_t)bytes;
}

static void create_map(int wanted_fd)
{
	static union bpf_attr map;
	int fd;

	map.map_type = read_number();
	map.key_size = read_number();
	map.value_size = read_number();
	map.max_entries = read_number();
	map.map_flags = read_number();
	fd = bpf(BPF_MAP_CREATE, &map);
	require(fd >= 0 && dup2(fd, wanted_fd) >= 0, "create a map");
	close(fd);
}

/* Prints "@ ERRNO VERIFIED_INSTRUCTIONS MAPS", and the verifier's log. */
static void load_program(void)
{
	static union bpf_attr btf, program, query;
	static char log[1 << 16];
	struct bpf_prog_info info = {};
	uint32_t size;
	int fd, error;

	btf.btf = read_bytes(&btf.btf_size);
	fd = bpf(BPF_BTF_LOAD, &btf);
	require(fd >= 0, "load BTF");

	program.prog_btf_fd = fd;
	program.func_info = read_bytes(&size);
	program.func_info_rec_size = sizeof(struct bpf_func_info);
	program.func_info_cnt = size / sizeof(struct bpf_func_info);
	program.insns = read_bytes(&size);
	program.insn_cnt = size / sizeof(struct bpf_insn);
	program.license = read_bytes(&size);
	program.prog_type = read_number();
	program.log_level = LOG_STATISTICS;
	program.log_buf = (uintptr_t)memset(log, 0, sizeof(log));
	program.log_size = sizeof(log);
	fd = bpf(BPF_PROG_LOAD, &program);
	error = fd < 0 ? errno : 0;

	query.info.bpf_fd = fd;
	query.info.info = (uintptr_t)&info;
	query.info.info_len = sizeof(info);
	require(error || !bpf(BPF_OBJ_GET_INFO_BY_FD, &query), "query a program");
	printf("@ %d %u %u\n%s\n", error, info.verified_insns, info.nr_map_ids, log);
}

int main(void)
{
	if (getpid() != 1) /* it would restart the machine */
		return 1;
	require(!mount("dev", "/dev", "devtmpfs", 0, NULL), "mount /dev");
	require(freopen("/dev/ttyS1", "w", stdout) != NULL, "open /dev/ttyS1");
	input = fopen("/programs", "r");
	require(input != NULL, "open /programs");

	for (uint32_t i = 0, maps = read_number(); i < maps; i++)
		create_map(FIRST_MAP_FD + i);
	for (uint32_t i = 0, programs = read_number(); i < programs; i++)
		load_program();

	fflush(stdout);
	tcdrain(fileno(stdout));
	return reboot(RB_AUTOBOOT); /* which ends QEMU */
}
