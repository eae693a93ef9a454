/* SPDX-License-Identifier: Apache-2.0
 *
 * Names looked up as programs in Pods do it: by glibc's getaddrinfo, with the kubelet's search list.
 * Each Pod is a thread in that Pod's network namespace, and has one lookup in flight.
 */
#define _GNU_SOURCE
#include "common.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <nss.h>
#include <pthread.h>
#include <resolv.h>
#include <stdlib.h>
#include <time.h>

#define SEARCH "default.svc.cluster.local svc.cluster.local cluster.local"
#define MAX_NAMES 4096
#define MAX_PODS 256

static struct name {
	char text[256];
	struct in_addr address;
} names[MAX_NAMES];
static size_t name_count;

struct pod {
	pthread_t thread;
	const struct options *options;
	const char *netns;
	size_t next; /* in `names`; the Pods begin at different places */
	nanos interval, phase; /* of its lookups; 0: without a pause */
	struct samples samples;
};

static pthread_barrier_t all_ready;

static void read_names(const char *path)
{
	FILE *file = fopen(path, "r");
	char address[16];
	if (!file)
		die(path);
	while (name_count < MAX_NAMES && fscanf(file, "%255s %15s", names[name_count].text, address) == 2)
		if (inet_pton(AF_INET, address, &names[name_count++].address) != 1)
			fail("FILE: each line must be NAME ADDRESS");
	if (!name_count || name_count == MAX_NAMES)
		fail("FILE: allowed 1..4095 names");
	fclose(file);
}

/* Give this thread the Pod's network, and replace all that the machine's resolv.conf says. */
static void enter(const struct pod *pod)
{
	enter_namespace(pod->netns);
	if (res_init())
		die("res_init");
	_res.options = RES_INIT | RES_DEFAULT;
	_res.ndots = 5;
	_res.retrans = RES_TIMEOUT;
	_res.retry = RES_DFLRETRY;
	_res.nscount = 1;
	_res.nsaddr_list[0] = pod->options->server;
}

static void look_up(const struct name *name)
{
	const struct addrinfo hints = {.ai_family = AF_UNSPEC, .ai_socktype = SOCK_STREAM};
	struct addrinfo *found;
	int error = getaddrinfo(name->text, NULL, &hints, &found);
	if (error || found->ai_next || found->ai_family != AF_INET ||
	    ((struct sockaddr_in *)found->ai_addr)->sin_addr.s_addr != name->address.s_addr) {
		fprintf(stderr, "%s: ", name->text);
		fail(error ? gai_strerror(error) : "wrong address");
	}
	freeaddrinfo(found);
}

static void *run_pod(void *argument)
{
	struct pod *pod = argument;
	enter(pod);
	pthread_barrier_wait(&all_ready);
	for (nanos began = now(), due = began + pod->phase, end = began + pod->options->duration; began < end;) {
		if (pod->interval) {
			struct timespec at = {due / 1000000000, due % 1000000000};
			clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &at, NULL);
			due += pod->interval;
			began = now();
		}
		look_up(&names[pod->next++ % name_count]);
		nanos ended = now();
		samples_add(&pod->samples, ended - began);
		began = ended;
	}
	return NULL;
}

/* `interval`: between two lookups of any Pods. */
static void run_pods(const struct options *options, nanos interval)
{
	static struct pod pods[MAX_PODS];
	struct samples all = {0};
	unsigned count = 0;
	while (options->words[0] && options->words[1 + count])
		count++;
	if (count < 1 || count > MAX_PODS)
		fail("lookups: needs FILE and 1..256 namespaces");
	read_names(options->words[0]);
	setenv("LOCALDOMAIN", SEARCH, 1);
	__nss_configure_lookup("hosts", "files dns"); /* as in images; the machine may have nscd or resolved */
	pthread_barrier_init(&all_ready, NULL, count + 1);
	for (unsigned i = 0; i < count; i++) {
		pods[i] = (struct pod){.options = options, .netns = options->words[1 + i], .next = i * (name_count / count | 1)};
		pods[i].interval = interval * count;
		pods[i].phase = interval * i;
		if (pthread_create(&pods[i].thread, NULL, run_pod, &pods[i]))
			fail("lookups: cannot start a thread");
	}
	nanos start = now();
	clock_t cpu_before = clock();
	pthread_barrier_wait(&all_ready);
	for (unsigned i = 0; i < count; i++)
		pthread_join(pods[i].thread, NULL);
	double took = seconds(now() - start), cpu = (double)(clock() - cpu_before) / CLOCKS_PER_SEC;
	for (unsigned i = 0; i < count; i++)
		for (size_t at = 0; at < pods[i].samples.count; at++)
			samples_add(&all, pods[i].samples.ns[at]);
	printf("{\"per_s\": %.1f, \"seconds\": %.3f, \"cpu_s\": %.3f", (double)all.count / took, took, cpu);
	samples_print(&all);
	puts("}");
}

void run_lookups(const struct options *options)
{
	run_pods(options, 0);
}

void run_paced_lookups(const struct options *options)
{
	run_pods(options, (nanos)(1e9 / options->rate));
}
