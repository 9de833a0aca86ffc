# A program for x86-64 that prints "hello" and exits with 3. Without a C library it takes a few hundred bytes.
    .globl _start
_start:
    mov $1, %eax            # write(1, message, 6)
    mov $1, %edi
    lea message(%rip), %rsi
    mov $6, %edx
    syscall
    mov $60, %eax           # exit(3)
    mov $3, %edi
    syscall
message:
    .ascii "hello\n"
