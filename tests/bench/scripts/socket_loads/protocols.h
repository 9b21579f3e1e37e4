// The interface between the load generator and the protocols of kv, NATS and JetStream.

#include "websocket.h"

// A message is this mark, its number, and padding. No other text of a server has the mark.
enum { MARK = '~', MESSAGE_BYTES = 128 };

struct client {
    // It comes first, so that a pointer to the socket is a pointer to its client.
    struct websocket socket;
    int number;
    int room;
    bool is_publisher;
    // The place at which a new connection resumes, or empty.
    char position[64];
};

struct protocol {
    // Logs in. A subscriber then subscribes.
    void (*greet)(struct client *client);
    void (*publish)(struct client *client, int room, int id, const char *message);
    // Returns false if the line reports an error.
    bool (*read)(struct client *client, char *line, size_t bytes);
};

extern const struct protocol KV, NATS, JETSTREAM;

// The generator defines the rest. Its rooms are named `room.GROUP.NUMBER`.
extern int group;

// A client may be reported ready more than once.
void on_ready(struct client *client);
void on_message(struct client *client, const char *message);
