// Connections and frames. All sockets share the buffers, so that an idle socket takes next to no memory.

#include "websocket.h"

#include <err.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/param.h>
#include <unistd.h>

enum { TEXT = 0x81, CLOSE = 0x88, PING = 0x89, PONG = 0x8a, CONTROL = 0x08, MASKED = 0x80 };
enum { READ_BYTES = 1 << 18, LINE_BYTES_MAX = 1 << 18, REQUEST_BYTES_MAX = 1024 };

static uint8_t input[READ_BYTES];
static char text[LINE_BYTES_MAX + READ_BYTES + 1];
static size_t text_bytes;

void websocket_connect(struct websocket *self, int epoll, int port, SSL_CTX *tls) {
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    if (fd < 0) err(1, "no socket (see `ulimit -n`)");
    *self = (struct websocket){.fd = fd, .state = CONNECTING};

    int on = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &on, sizeof on);

    // The kernel's search for a free port gets slow once a source address has used half of its ports.
    struct sockaddr_in source = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK + fd % 16)}};
    struct sockaddr_in server = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}, .sin_port = htons(port)};
    if (bind(fd, (struct sockaddr *)&source, sizeof source) < 0) err(1, "bind");
    if (connect(fd, (struct sockaddr *)&server, sizeof server) < 0 && errno != EINPROGRESS) err(1, "connect");
    epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLOUT, {.ptr = self}});

    if (tls) {
        self->tls = SSL_new(tls);
        SSL_set_fd(self->tls, fd);
    }
}

void websocket_close(struct websocket *self) {
    SSL_free(self->tls);
    ERR_clear_error();
    free(self->partial_line);
    close(self->fd);
    *self = (struct websocket){.state = CLOSED};
}

// A socket sends so little that the kernel's buffer takes all of it.
static void write_all(struct websocket *self, const void *data, int bytes) {
    int written = self->tls ? SSL_write(self->tls, data, bytes) : send(self->fd, data, bytes, 0);
    if (written != bytes) shutdown(self->fd, SHUT_RDWR);
}

static void send_frame(struct websocket *self, uint8_t kind, const void *payload, size_t bytes) {
    uint8_t frame[8 + REQUEST_BYTES_MAX] = {kind, MASKED | MIN(bytes, 126), bytes >> 8, bytes};
    uint8_t *mask = frame + (bytes < 126 ? 2 : 4);
    memcpy(mask, "mask", 4);
    for (size_t at = 0; at < bytes; at++) mask[4 + at] = ((const uint8_t *)payload)[at] ^ mask[at % 4];
    write_all(self, frame, mask + 4 + bytes - frame);
}

void websocket_send(struct websocket *self, const char *format, ...) {
    char request[REQUEST_BYTES_MAX];
    va_list arguments;
    va_start(arguments, format);
    size_t bytes = vsnprintf(request, sizeof request, format, arguments);
    va_end(arguments);

    if (bytes >= sizeof request) errx(1, "a request is too long");
    send_frame(self, TEXT, request, bytes);
}

static bool request_upgrade(struct websocket *self, int epoll) {
    epoll_ctl(epoll, EPOLL_CTL_MOD, self->fd, &(struct epoll_event){EPOLLIN, {.ptr = self}});
    int result = self->tls ? SSL_connect(self->tls) : 1;
    if (result != 1) return SSL_get_error(self->tls, result) == SSL_ERROR_WANT_READ;

    const char *request = "GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                          "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
                          "Sec-WebSocket-Protocol: kv.v1\r\n\r\n";
    write_all(self, request, strlen(request));
    self->state = UPGRADING;
    return true;
}

// Adds a byte to the header of the current frame. Returns false if the server closes the connection.
static bool read_header(struct websocket *self, uint8_t byte) {
    uint8_t *header = self->header;
    if (self->header_bytes == sizeof self->header) errx(1, "a control frame is too long");
    header[self->header_bytes++] = byte;

    size_t length = header[1];
    size_t extra_bytes = header[0] & CONTROL ? length : length == 126 ? 2 : length == 127 ? 8 : 0;
    if (self->header_bytes < 2 + extra_bytes) return true;
    self->header_bytes = 0;

    if (header[0] == PING) send_frame(self, PONG, header + 2, length);
    if (header[0] & CONTROL) return header[0] != CLOSE;

    self->payload_left = extra_bytes ? 0 : length;
    for (size_t at = 0; at < extra_bytes; at++) self->payload_left = self->payload_left << 8 | header[2 + at];
    return true;
}

// Appends the payloads in `input` to `text`. Returns false if the server closes the connection.
static bool read_frames(struct websocket *self, size_t bytes) {
    for (size_t at = 0; at < bytes;) {
        if (self->state == UPGRADING) {
            self->answer_end = self->answer_end << 8 | input[at++];
            if (self->answer_end != 0x0d0a0d0a) continue;
            self->state = OPEN;
            on_open(self);
        } else if (self->payload_left == 0) {
            if (!read_header(self, input[at++])) return false;
        } else {
            size_t taken = MIN(self->payload_left, bytes - at);
            memcpy(text + text_bytes, input + at, taken);
            text_bytes += taken;
            at += taken;
            self->payload_left -= taken;
            if (self->payload_left == 0 && self->header[0] == TEXT) text[text_bytes++] = '\n';
        }
    }
    return true;
}

// Hands over the whole lines of `text`, and keeps the rest with the socket.
static bool read_lines(struct websocket *self) {
    char *line = text;
    for (char *end; (end = memchr(line, '\n', text + text_bytes - line)); line = end + 1) {
        *end = 0;
        if (!on_line(self, line, end - line)) return false;
    }

    self->partial_bytes = text + text_bytes - line;
    if (self->partial_bytes > LINE_BYTES_MAX) errx(1, "a line is too long");
    if (self->partial_bytes) {
        self->partial_line = realloc(self->partial_line, self->partial_bytes);
        memcpy(self->partial_line, line, self->partial_bytes);
    }
    return true;
}

bool websocket_poll(struct websocket *self, int epoll) {
    if (self->state == CONNECTING) return request_upgrade(self, epoll);

    int bytes = self->tls ? SSL_read(self->tls, input, sizeof input) : recv(self->fd, input, sizeof input, 0);
    if (bytes <= 0 && self->tls) return SSL_get_error(self->tls, bytes) == SSL_ERROR_WANT_READ;
    if (bytes <= 0) return bytes < 0 && errno == EAGAIN;

    bool has_status = self->state == UPGRADING && self->answer_end == 0;
    if (has_status && memcmp(input, "HTTP/1.1 101", MIN(bytes, 12)) != 0) return false;

    text_bytes = self->partial_bytes;
    if (text_bytes) memcpy(text, self->partial_line, text_bytes);
    bool stays_open = read_frames(self, bytes);
    return read_lines(self) && stays_open;
}
