/* A qemu plugin (qemu 9.1 or later) that counts each guest CPU's instructions between the two marks of load.c.
 *
 * It appends one line for each round to the file `counts`. It asks qemu which CPU runs, because with several
 * CPUs in one thread, qemu 10.0's inline counters crash the guest. Debian's qemu exports the two symbols. */
#include <stdint.h>
#include <stdio.h>
#include <string.h>

extern __thread void *current_cpu __attribute__((tls_model("initial-exec")));
void *qemu_get_cpu(int), *qemu_plugin_tb_get_insn(void *, size_t);
size_t qemu_plugin_tb_n_insns(void *), qemu_plugin_insn_data(void *, void *, size_t);
void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t, void *);
void qemu_plugin_register_vcpu_tb_exec_cb(void *, void *, int, void *);
void qemu_plugin_register_vcpu_insn_exec_cb(void *, void *, int, void *);

int qemu_plugin_version = 3;
static uint64_t counts[64], *count;
static void *running;
static FILE *out;

static void ran(unsigned unused, void *length) {
    if (running != current_cpu) {
        running = current_cpu;
        for (count = counts; qemu_get_cpu(count - counts) != running; count++);
    }
    *count += (uint64_t)length;
}

static void mark(unsigned unused, void *is_end) {
    for (int cpu = 0; qemu_get_cpu(cpu); counts[cpu++] = 0)
        if (is_end)
            fprintf(out, "%lu%c", counts[cpu], qemu_get_cpu(cpu + 1) ? ' ' : '\n');
    fflush(out);
}

static void translated(uint64_t unused, void *block) {
    size_t length = qemu_plugin_tb_n_insns(block);
    qemu_plugin_register_vcpu_tb_exec_cb(block, ran, 0, (void *)length);
    for (size_t i = 0; i < length; i++) {
        char code[7];
        void *each = qemu_plugin_tb_get_insn(block, i);
        if (qemu_plugin_insn_data(each, code, 7) == 7 && !memcmp(code, "\x0f\x1f\x80\xee\xff\xc0", 6))
            qemu_plugin_register_vcpu_insn_exec_cb(each, mark, 0, (void *)(long)code[6]);
    }
}

int qemu_plugin_install(uint64_t id) {
    qemu_plugin_register_vcpu_tb_trans_cb(id, translated);
    return !(out = fopen("counts", "w"));
}
