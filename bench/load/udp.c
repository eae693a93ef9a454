/* SPDX-License-Identifier: Apache-2.0
 *
 * Echoed datagrams, with a fixed number in flight. Each contains the time at which it was sent.
 */
#include "common.h"

#include <errno.h>
#include <poll.h>
#include <string.h>
#include <sys/socket.h>

struct flight {
	int fd, in_flight;
	uint64_t sent, received;
	struct samples samples;
};

static void send_up_to(struct flight *flight, const struct options *options)
{
	char datagram[1400] = {0};
	while (flight->in_flight < options->window) {
		nanos at = now();
		memcpy(datagram, &at, sizeof(at));
		if (send(flight->fd, datagram, options->size, MSG_DONTWAIT) < 0) {
			if (errno == EAGAIN || errno == ENOBUFS)
				return;
			die("send");
		}
		flight->sent++;
		flight->in_flight++;
	}
}

static void take_all(struct flight *flight, const struct options *options)
{
	char buffer[1500];
	nanos at;
	for (ssize_t size; (size = recv(flight->fd, buffer, sizeof(buffer), MSG_DONTWAIT)) >= 0;) {
		if ((size_t)size != options->size)
			fail("udp: the answer is not as long as the request");
		memcpy(&at, buffer, sizeof(at));
		samples_add(&flight->samples, now() - at);
		flight->received++;
		if (flight->in_flight > 0) /* 0: a datagram that counted as lost arrived late */
			flight->in_flight--;
	}
	if (errno != EAGAIN)
		die("receive");
}

static void exchange(struct flight *flight, const struct options *options, nanos start)
{
	struct pollfd poll_in = {.fd = flight->fd, .events = POLLIN};
	while (should_continue(options, now() - start, flight->received)) {
		send_up_to(flight, options);
		if (poll(&poll_in, 1, options->lost_after) == 0)
			flight->in_flight = 0;
		take_all(flight, options);
	}
}

void run_udp(const struct options *options)
{
	struct flight flight = {.fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0)};
	if (flight.fd < 0 || connect(flight.fd, (const struct sockaddr *)&options->server, sizeof(options->server)))
		die("socket");
	nanos start = now();
	exchange(&flight, options, start);
	nanos took = now() - start;
	uint64_t lost = flight.sent - flight.received - (uint64_t)flight.in_flight;
	if (flight.received + (uint64_t)flight.in_flight > flight.sent) /* some that counted as lost arrived late */
		lost = 0;
	printf("{\"per_s\": %.1f, \"seconds\": %.3f, \"sent\": %llu, \"received\": %llu, \"lost\": %llu",
	       (double)flight.received / seconds(took), seconds(took), (unsigned long long)flight.sent,
	       (unsigned long long)flight.received, (unsigned long long)lost);
	samples_print(&flight.samples);
	puts("}");
}
