/* SPDX-License-Identifier: Apache-2.0
 *
 * Functions that the sub-commands of the load client share. Every error ends the program with one line on
 * stderr; an alarm ends it if it runs much longer than requested.
 */
#ifndef JUNEAU_LOAD_COMMON_H
#define JUNEAU_LOAD_COMMON_H

#include <netinet/in.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#define BLOCK (256 * 1024) /* bytes per system call in bulk transfers */
#define EPOLL_BATCH 256

typedef int64_t nanos; /* CLOCK_MONOTONIC, or a duration */

struct options {
	struct sockaddr_in server;
	nanos duration;
	int connections; /* -c */
	int window;      /* -w: datagrams in flight */
	size_t size;     /* -s: bytes per request */
	double rate;     /* -r: requests per second */
	size_t answers;  /* -n: go on after the duration until there are that many */
	int lost_after;  /* -l: after so many ms without an answer, all datagrams in flight count as lost */
	char **words;    /* the arguments after the options; ends with NULL */
};

/* All measured durations; none is discarded, so that percentiles are exact. */
struct samples {
	uint32_t *ns;
	size_t count, capacity;
};

nanos now(void);
double seconds(nanos duration);
int should_continue(const struct options *options, nanos elapsed, size_t answers);
_Noreturn void die(const char *what); /* prints `what` and the text of errno */
_Noreturn void fail(const char *what);
void *allocate(size_t bytes); /* zeroed */

void samples_add(struct samples *samples, nanos duration);
void samples_print(struct samples *samples); /* , "count": …, "p50_us": …, … "max_us": … */

int tcp_connect(const struct options *options);
int tcp_socket(void); /* non-blocking, with TCP_NODELAY */
void send_all(int fd, const void *data, size_t size);
size_t receive(int fd, void *data, size_t capacity); /* 0: the server closed the connection */
void receive_exactly(int fd, void *data, size_t size);
void raise_file_limit(int connections);
void enter_namespace(const char *path); /* moves the calling thread into a network namespace */

void run_up(const struct options *options);
void run_down(const struct options *options);
void run_rr(const struct options *options);
void run_crr(const struct options *options);
void run_many(const struct options *options);
void run_idle(const struct options *options);
void run_paced(const struct options *options);
void run_udp(const struct options *options);
void run_lookups(const struct options *options);
void run_paced_lookups(const struct options *options);
void run_flood(const struct options *options);

#endif
