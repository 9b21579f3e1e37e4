// A WebSocket client for loopback that never blocks, and hands what it receives to its caller line by line.
//
// A text message is one line. Binary frames are a stream with its own line ends, as NATS sends it.

#include <openssl/ssl.h>
#include <stdbool.h>
#include <stdint.h>

struct websocket {
    int fd;
    SSL *tls;
    enum { CLOSED, CONNECTING, UPGRADING, OPEN } state;
    // The last four bytes of the answer to the upgrade.
    uint32_t answer_end;

    // The header of the current frame. A control frame is collected here with its payload.
    uint8_t header[2 + 125];
    size_t header_bytes;
    uint64_t payload_left;

    char *partial_line;
    size_t partial_bytes;
};

// Begins to connect, with TLS unless `tls` is null. The events of `epoll` point to the socket.
void websocket_connect(struct websocket *socket, int epoll, int port, SSL_CTX *tls);

// Handles an event of the socket. Returns false if the connection has ended.
bool websocket_poll(struct websocket *socket, int epoll);

// Sends a text frame. A failure shows as the end of the connection.
__attribute__((format(printf, 2, 3))) void websocket_send(struct websocket *socket, const char *format, ...);

void websocket_close(struct websocket *socket);

// The caller defines these two. A line ends with a zero byte, and `on_line` returns false to end the connection.
void on_open(struct websocket *socket);
bool on_line(struct websocket *socket, char *line, size_t bytes);
