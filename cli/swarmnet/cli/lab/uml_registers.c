/* Preloaded into user-mode-linux: pads a process's XSAVE register set to the size that the host requires.
 * The padding covers the AMX registers, which its processes may not use. See uml_registers.py. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/types.h>
#include <sys/uio.h>

static long (*host_ptrace)(int, pid_t, void *, void *);
/* Static because the UML kernel's stack is small. That kernel has one CPU, so no lock is needed. */
static char padded[1 << 16];
static size_t host_bytes;

__attribute__((constructor)) static void find_ptrace(void)
{
    host_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

long ptrace(int request, pid_t pid, void *kind, void *data)
{
    if (request != PTRACE_SETREGSET || kind != (void *)NT_X86_XSTATE)
        return host_ptrace(request, pid, kind, data);
    if (!host_bytes) {
        struct iovec all = {padded, sizeof padded};
        if (host_ptrace(PTRACE_GETREGSET, pid, kind, &all))
            return -1;
        host_bytes = all.iov_len;
    }
    const struct iovec *given = data;
    if (given->iov_len >= host_bytes)
        return host_ptrace(request, pid, kind, data);
    memcpy(padded, given->iov_base, given->iov_len);
    return host_ptrace(request, pid, kind, &(struct iovec){padded, host_bytes});
}
