// The least of each protocol that publishes, subscribes and resumes. Answers are searched instead of parsed, because a
// parser of JSON would take more CPU than the servers do.

#include "protocols.h"

#include <string.h>

#define CALL(method, params) "{\"jsonrpc\":\"2.0\",\"id\":%d,\"method\":\"" method "\",\"params\":{" params "}}"
#define POSITION "\"position\":\""

enum { HELLO_ID, SUBSCRIBE_ID, FIRST_PUBLISH_ID };

static bool starts_with(const char *line, const char *prefix) { return strncmp(line, prefix, strlen(prefix)) == 0; }

// kv

// systems.py has stored these tickets.
static void kv_greet(struct client *client) {
    int ticket = client->is_publisher ? 0 : client->number + 1;
    websocket_send(&client->socket, CALL("hello", "\"ticket\":\"%064d\""), HELLO_ID, ticket);
}

static void kv_publish(struct client *client, int room, int id, const char *message) {
    websocket_send(&client->socket,
                   CALL("publish", "\"topic\":\"room.%d.%d\",\"id\":\"%d\",\"value\":\"%s\",\"timeout\":\"30s\""),
                   FIRST_PUBLISH_ID + id, group, room, id, message);
}

// Keeps the last position in the text. Returns false if there is none.
static bool kv_keep_position(struct client *client, const char *text) {
    const char *last = NULL;
    while ((text = strstr(text, POSITION))) last = text += strlen(POSITION);
    if (!last) return false;

    char *end = memccpy(client->position, last, '"', sizeof client->position);
    if (end) end[-1] = 0;
    return end;
}

static bool kv_read(struct client *client, char *line, size_t bytes) {
    char *last = line;
    char *before_last = NULL;
    for (char *mark = line; (mark = memchr(mark, MARK, line + bytes - mark)); mark++) {
        on_message(client, mark);
        before_last = last;
        last = mark;
    }
    if (before_last) return kv_keep_position(client, before_last);

    if (strstr(line, "\"error\"")) return strstr(line, "\"trouble\"");
    if (!strstr(line, "\"result\"")) return true;

    if (client->is_publisher || kv_keep_position(client, line)) {
        on_ready(client);
    } else {
        websocket_send(&client->socket, CALL("subscribe", "\"topic\":\"room.%d.%d\",\"from\":\"%s\""), SUBSCRIBE_ID,
                       group, client->room, client->position[0] ? client->position : "now");
    }
    return true;
}

const struct protocol KV = {kv_greet, kv_publish, kv_read};

// Plain NATS

#define CONNECT "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\n"

static void nats_greet(struct client *client) {
    if (client->is_publisher) {
        websocket_send(&client->socket, CONNECT "SUB ack.%d 1\r\nPING\r\n", client->number);
    } else {
        websocket_send(&client->socket, CONNECT "SUB room.%d.%d 1\r\nPING\r\n", group, client->room);
    }
}

static void nats_publish(struct client *client, int room, int id, const char *message) {
    (void)id;
    websocket_send(&client->socket, "PUB room.%d.%d %d\r\n%s\r\n", group, room, MESSAGE_BYTES, message);
}

static bool nats_read(struct client *client, char *line, size_t bytes) {
    if (line[0] == MARK && bytes > MESSAGE_BYTES) on_message(client, line);
    if (starts_with(line, "PONG")) on_ready(client);
    if (starts_with(line, "PING")) websocket_send(&client->socket, "PONG\r\n");
    return !starts_with(line, "-ERR");
}

const struct protocol NATS = {nats_greet, nats_publish, nats_read};

// JetStream

// A subscriber creates the cheapest consumer that resumes: in memory, with one replica, without acknowledgements.
static void jetstream_greet(struct client *client) {
    if (client->is_publisher) {
        nats_greet(client);
        return;
    }

    // The consumer of an earlier connection must not reach this one.
    static int inbox;
    inbox++;

    char request[512];
    int bytes = sprintf(request,
                        "{\"stream_name\":\"rooms\",\"config\":{\"deliver_subject\":\"inbox.%d\","
                        "\"filter_subject\":\"room.%d.%d\",\"deliver_policy\":\"by_start_sequence\","
                        "\"ack_policy\":\"none\",\"flow_control\":true,\"idle_heartbeat\":15000000000,"
                        "\"opt_start_seq\":%d,\"mem_storage\":true,\"num_replicas\":1}}",
                        inbox, group, client->room, atoi(client->position) + 1);
    websocket_send(&client->socket, CONNECT "SUB inbox.%d 1\r\nPUB $JS.API.CONSUMER.CREATE.rooms inbox.%d %d\r\n%s\r\n",
                   inbox, inbox, bytes, request);
}

static void jetstream_publish(struct client *client, int room, int id, const char *message) {
    char header[64];
    int bytes = sprintf(header, "NATS/1.0\r\nNats-Msg-Id: %d\r\n\r\n", id);
    websocket_send(&client->socket, "HPUB room.%d.%d ack.%d %d %d\r\n%s%s\r\n", group, room, client->number, bytes,
                   bytes + MESSAGE_BYTES, header, message);
}

static bool jetstream_read(struct client *client, char *line, size_t bytes) {
    if (starts_with(line, "NATS/1.0 503")) return false;
    if (line[0] == '{') {
        if (strstr(line, "\"error\"")) return false;
        on_ready(client);
    }

    char *reply = memchr(line, '$', bytes);
    if (reply && starts_with(reply, "$JS.FC.")) {
        websocket_send(&client->socket, "PUB %.*s 0\r\n\r\n", (int)strcspn(reply, " \r"), reply);
    } else if (reply && starts_with(reply, "$JS.ACK.")) {
        // The subject goes on with the stream, the consumer, the attempt, and the number in the stream.
        for (int field = 0; field < 5; field++) reply = strchr(reply, '.') + 1;
        memccpy(client->position, reply, '.', sizeof client->position - 1);
    }
    return nats_read(client, line, bytes);
}

const struct protocol JETSTREAM = {jetstream_greet, jetstream_publish, jetstream_read};
