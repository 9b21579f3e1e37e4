// The load generator: one thread with all subscribers and publishers. It shares the CPUs with the servers.
//
//   generator kv|nats|jetstream ws|wss SOCKETS ROOMS RATE MESSAGES PATIENCE_SECS GROUP PORT...
//
// It connects and reports. After a line on standard input it publishes, awaits the deliveries, and reports again. It
// ends when standard input does. Subscribers begin at the first port, and publishers use the last.

#include <err.h>
#include <signal.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#include "protocols.h"

// kv runs a socket's publishes to one room one at a time, so a busy room needs many publishers.
enum { PUBLISHERS_MAX = 200, FIRST_ATTEMPTS_AT_ONCE = 128, NUMBER_DIGITS = 8 };
enum { BUCKETS_PER_SEC = 100000, BUCKETS = 100 * BUCKETS_PER_SEC };

// Reconnections have the times of the TypeScript client.
static const double FIRST_PAUSE_SECS = 0.25;
static const double LONGEST_PAUSE_SECS = 10;
static const double ATTEMPT_SECS = 10;

static const double SWEEP_SECS = 0.01;
// Missing messages are given up after this time without any delivery.
static const double SILENCE_SECS = 5;

// A summary of messages. `sum` does not depend on their order, and `chain` does.
struct digest {
    int count;
    uint64_t sum;
    uint64_t chain;
};

struct user {
    struct client client;
    struct digest received;
    bool is_ready;
    int port_index;
    int failures;
    // The time of the next attempt to connect, or the end of the current attempt.
    double deadline;
    // A user is behind from the loss of its connection until it has the last message from before its return.
    bool is_behind;
    int awaited_message;
};

static struct {
    const struct protocol *protocol;
    SSL_CTX *tls;
    int sockets, publishers, rooms, rate, messages, patience_secs, port_count;
    char **ports;
} load;

static struct {
    int started, ready, behind, retries, published, commands;
    long expected, delivered;
} counts;

int group;
static int epoll;
static struct user *users;
static struct digest *rooms;
static unsigned latencies[BUCKETS];
static double now, began_at, delivered_at, caught_up_at, swept_at;

static void read_clock(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    now = time.tv_sec + time.tv_nsec / 1e9;
}

static double due_at(int message) { return began_at + (double)message / load.rate; }

static void add(struct digest *digest, int message) {
    uint64_t hash = (message + 1) * 0x9e3779b97f4a7c15;
    hash = (hash ^ hash >> 31) * 0xbf58476d1ce4e5b9;
    digest->count++;
    digest->sum += hash;
    digest->chain = digest->chain * 0x100000001b3 + hash;
}

// Connections

static void attempt(struct user *user) {
    user->deadline = now + ATTEMPT_SECS;
    websocket_connect(&user->client.socket, epoll, atoi(load.ports[user->port_index]), load.tls);
}

static void start_user(void) {
    int number = counts.started++;
    bool is_publisher = number >= load.sockets;
    users[number].client = (struct client){.number = number, .room = number % load.rooms, .is_publisher = is_publisher};
    users[number].port_index = is_publisher ? load.port_count - 1 : 0;
    attempt(&users[number]);
}

static void disconnect(struct user *user) {
    if (user->client.is_publisher && began_at) errx(1, "a publisher has lost its connection");
    websocket_close(&user->client.socket);
    counts.retries++;
    counts.ready -= user->is_ready;
    user->is_ready = false;

    double pause_secs = MIN(FIRST_PAUSE_SECS * (1 << MIN(user->failures, 16)), LONGEST_PAUSE_SECS);
    user->deadline = now + pause_secs * (0.25 + 0.75 * drand48());
    user->failures++;
    if (!began_at) return;

    counts.behind += !user->is_behind;
    user->is_behind = true;
    if (load.port_count > 1) {
        user->port_index = (user->port_index + 1 + lrand48() % (load.port_count - 1)) % load.port_count;
    }
}

static void sweep_deadlines(void) {
    swept_at = now;
    for (struct user *user = users; user < users + counts.started; user++) {
        if (user->is_ready || now < user->deadline) continue;
        if (user->client.socket.state == CLOSED) {
            attempt(user);
        } else {
            disconnect(user);
        }
    }
}

// Events

static void catch_up(struct user *user) {
    user->is_behind = false;
    counts.behind--;
    caught_up_at = now;
}

void on_open(struct websocket *socket) { load.protocol->greet((struct client *)socket); }

bool on_line(struct websocket *socket, char *line, size_t bytes) {
    struct client *client = (struct client *)socket;
    if (load.protocol->read(client, line, bytes)) return true;

    static int errors;
    if (errors++ < 3) warnx("%.300s", line);
    // A refused publish shows as missing deliveries.
    return client->is_publisher;
}

void on_ready(struct client *client) {
    struct user *user = (struct user *)client;
    if (user->is_ready) return;
    user->is_ready = true;
    user->failures = 0;
    counts.ready++;

    int in_room = rooms[client->room].count;
    user->awaited_message = (in_room - 1) * load.rooms + client->room;
    if (user->is_behind && user->received.count == in_room) catch_up(user);
}

void on_message(struct client *client, const char *message) {
    struct user *user = (struct user *)client;
    int number = 0;
    for (int at = 1; at <= NUMBER_DIGITS; at++) number = number * 10 + message[at] - '0';
    if (number < 0 || number >= counts.published) errx(1, "nobody has published %.20s", message);

    add(&user->received, number);
    counts.delivered++;
    delivered_at = now;
    latencies[(int)MIN((now - due_at(number)) * BUCKETS_PER_SEC, BUCKETS - 1)]++;
    if (user->is_behind && user->is_ready && number >= user->awaited_message) catch_up(user);
}

// Handles only a few events, so that no publish is late by much.
static void turn(double wait_secs) {
    struct epoll_event events[32];
    struct timespec wait = {.tv_nsec = MAX(0, MIN(wait_secs, SWEEP_SECS)) * 1e9};
    int count = epoll_pwait2(epoll, events, sizeof events / sizeof *events, &wait, NULL);

    for (int at = 0; at < count; at++) {
        struct user *user = events[at].data.ptr;
        read_clock();
        if (!user) {
            if (read(STDIN_FILENO, &(char){0}, 1) != 1) exit(0);
            counts.commands++;
        } else if (!websocket_poll(&user->client.socket, epoll)) {
            disconnect(user);
        }
    }

    read_clock();
    if (counts.ready < counts.started && now > swept_at + SWEEP_SECS) sweep_deadlines();
}

// The run

static void connect_all(void) {
    int all = load.sockets + load.publishers;
    double deadline = now + load.patience_secs;
    while (counts.ready < all && now < deadline) {
        while (counts.started < MIN(all, counts.ready + FIRST_ATTEMPTS_AT_ONCE)) start_user();
        turn(SWEEP_SECS);
    }
    printf("{\"unready\":%d}\n", all - counts.ready);
}

static void publish_next(void) {
    int number = counts.published++;
    int room = number % load.rooms;
    add(&rooms[room], number);
    counts.expected += load.sockets / load.rooms + (room < load.sockets % load.rooms);

    char message[MESSAGE_BYTES + 1] = {0};
    int bytes = sprintf(message, "%c%0*d", MARK, NUMBER_DIGITS, number);
    while (bytes < MESSAGE_BYTES) message[bytes++] = 'a' + lrand48() % 26;
    load.protocol->publish(&users[load.sockets + number % load.publishers].client, room, number, message);
}

static void publish_all(void) {
    began_at = now;
    counts.retries = 0;
    while (now < due_at(load.messages) || counts.published < load.messages) {
        while (counts.published < load.messages && due_at(counts.published) <= now) publish_next();
        turn(due_at(counts.published) - now);
    }

    double ended_at = now;
    while (counts.delivered < counts.expected && now < ended_at + load.patience_secs) {
        if (!counts.behind && now > MAX(delivered_at, ended_at) + SILENCE_SECS) break;
        turn(SWEEP_SECS);
    }
}

static double latency_ms(double quantile) {
    int bucket = 0;
    for (long seen = 0; seen < quantile * counts.delivered; bucket++) seen += latencies[bucket];
    return bucket * 1000.0 / BUCKETS_PER_SEC;
}

static void report(void) {
    long missing = 0;
    int wrong = 0;
    int reordered = 0;
    for (struct user *user = users; user < users + load.sockets; user++) {
        struct digest *published = &rooms[user->client.room];
        struct digest *first_in_room = &users[user->client.room].received;
        if (user->received.count < published->count) {
            missing += published->count - user->received.count;
        } else if (user->received.sum != published->sum) {
            wrong++;
        } else if (user->received.sum == first_in_room->sum && user->received.chain != first_in_room->chain) {
            reordered++;
        }
    }

    printf("{\"delivered\":%ld,\"missing\":%ld,\"wrong\":%d,\"reordered\":%d,\"retries\":%d,\"behind\":%d,"
           "\"caught_up_at\":%f,\"p50_ms\":%f,\"p99_ms\":%f}\n",
           counts.delivered, missing, wrong, reordered, counts.retries, counts.behind, caught_up_at, latency_ms(0.5),
           latency_ms(0.99));
}

static void read_arguments(int count, char **arguments) {
    if (count < 10) errx(2, "too few arguments: run tests/bench/scripts/sockets");
    load.protocol = strcmp(arguments[1], "kv") == 0 ? &KV : strcmp(arguments[1], "nats") == 0 ? &NATS : &JETSTREAM;
    if (strcmp(arguments[2], "wss") == 0) {
        load.tls = SSL_CTX_new(TLS_client_method());
        SSL_CTX_set_mode(load.tls, SSL_MODE_RELEASE_BUFFERS);
        // Both servers get the same, cheap key exchange.
        SSL_CTX_set1_groups_list(load.tls, "X25519");
    }

    load.sockets = atoi(arguments[3]);
    load.rooms = atoi(arguments[4]);
    load.rate = atoi(arguments[5]);
    load.messages = atoi(arguments[6]);
    load.patience_secs = atoi(arguments[7]);
    group = atoi(arguments[8]);
    load.ports = arguments + 9;
    load.port_count = count - 9;
    load.publishers = MIN(load.rate, PUBLISHERS_MAX);
}

int main(int count, char **arguments) {
    read_arguments(count, arguments);
    users = calloc(load.sockets + load.publishers, sizeof *users);
    rooms = calloc(load.rooms, sizeof *rooms);

    signal(SIGPIPE, SIG_IGN);
    setlinebuf(stdout);
    epoll = epoll_create1(0);
    epoll_ctl(epoll, EPOLL_CTL_ADD, STDIN_FILENO, &(struct epoll_event){EPOLLIN, {.ptr = NULL}});
    read_clock();

    connect_all();
    while (!counts.commands) turn(SWEEP_SECS);
    publish_all();
    report();

    // The sockets stay open while the servers' memory is read.
    while (true) turn(SWEEP_SECS);
}
