// A slow disk for a process that preloads this library: each pread64 first sleeps, and any number can sleep at once.
// The file that SLOW_READS names is shared with the benchmark, which sets the delay and reads the counts.
//
// It does not ask whether the page is cached, because the preadv2(RWF_NOWAIT) that missed has begun to fetch it.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

static struct {
    _Atomic uint64_t delay_micros, of_loop, of_readers;
} *shared;
static ssize_t (*real_pread)(int, void *, size_t, off64_t);

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("SLOW_READS");
    int file = path ? open(path, O_RDWR) : -1;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    real_pread = dlsym(RTLD_NEXT, "pread64");
    if (shared == MAP_FAILED || !real_pread) abort();
    close(file);
}

ssize_t pread64(int file, void *into, size_t count, off64_t offset) {
    uint64_t micros = shared->delay_micros;
    if (micros) {
        char thread[16] = "";
        prctl(PR_GET_NAME, thread);
        // The scrub and merges are delayed too, but their reads belong to no get.
        if (strncmp(thread, "loop-", 5) == 0) shared->of_loop++;
        else if (strncmp(thread, "checkpoint-", 11) != 0) shared->of_readers++;
        usleep(micros);
    }
    return real_pread(file, into, count, offset);
}
