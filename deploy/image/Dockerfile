# The same image as that of `make image`, for Docker: `scripts/image --docker`.
ARG DEBIAN
FROM debian:$DEBIAN-slim
COPY packages finish /tmp/
RUN apt-get update && apt-get dist-upgrade -y \
  && xargs apt-get install -y --no-install-recommends < /tmp/packages && sh /tmp/finish && rm /tmp/*
ADD dependencies.tar.gz juneau.tar.gz /
CMD ["juneau"]
