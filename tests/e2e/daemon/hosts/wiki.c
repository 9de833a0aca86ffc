/* The only program of the stored images, for x86-64. Without a C library it takes about a kilobyte.
 *
 * Its arguments are commands, which it runs in their order:
 *
 *   append FILE ROW    add a line to a file
 *   print FILE         copy a small file to the standard output
 *   serve              wait for SIGTERM
 *
 * It exits with 1 if a command fails or is unknown.
 */
#include <asm/unistd.h>
#include <linux/fcntl.h>

#define SIGTERM_MASK (1UL << 14)
#define SIG_BLOCK 0

static long try_call(long number, long first, long second, long third, long fourth)
{
    register long r10 __asm__("r10") = fourth;
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third), "r"(r10) : "rcx", "r11", "memory");
    return number;
}

static long call(long number, long first, long second, long third, long fourth)
{
    long result = try_call(number, first, second, third, fourth);
    if (result < 0)
        try_call(__NR_exit, 1, 0, 0, 0);
    return result;
}

static long length(const char *text)
{
    long count = 0;
    while (text[count])
        count++;
    return count;
}

static int equals(const char *left, const char *right)
{
    for (; *left && *left == *right; left++)
        right++;
    return *left == *right;
}

void run(char **words)
{
    unsigned long signals = SIGTERM_MASK;
    char buffer[4096];

    call(__NR_rt_sigprocmask, SIG_BLOCK, (long)&signals, 0, sizeof signals);
    while (*words) {
        const char *command = *words++;
        if (equals(command, "append")) {
            long file = call(__NR_open, (long)words[0], O_WRONLY | O_CREAT | O_APPEND, 0644, 0);
            call(__NR_write, file, (long)words[1], length(words[1]), 0);
            call(__NR_write, file, (long)"\n", 1, 0);
            words += 2;
        } else if (equals(command, "print")) {
            long file = call(__NR_open, (long)*words++, O_RDONLY, 0, 0);
            call(__NR_write, 1, (long)buffer, call(__NR_read, file, (long)buffer, sizeof buffer, 0), 0);
        } else if (equals(command, "serve")) {
            while (try_call(__NR_rt_sigtimedwait, (long)&signals, 0, 0, sizeof signals) < 0)
                continue; /* A pause of the container interrupts the call. */
        } else {
            call(__NR_exit, 1, 0, 0, 0);
        }
    }
    call(__NR_exit, 0, 0, 0, 0);
}

/* The stack has the number of arguments, the program's name, and then the commands. */
__asm__(".globl _start\n_start: lea 16(%rsp), %rdi\ncall run");
