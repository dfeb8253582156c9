# Minimal firmware that tests whether a vCPU works. It enters 64-bit mode with paging, as a kernel
# would, and writes one byte to QEMU's isa-debug-exit port.
# It occupies the last 256 bytes of a 64 KiB image. Assemble with:
#	as -o probe.o probe.asm && objcopy -O binary probe.o probe.bin
    .code16
    .org 0
start:
    cli
    mov %cs, %ax
    mov %ax, %ds
    xor %ax, %ax
    mov %ax, %es
    # page tables at 0x1000, 0x2000, 0x3000: 2 MiB identity
    mov $0x1000, %edi
    movl $0x2003, %es:(%edi)
    movl $0, %es:4(%edi)
    movl $0x3003, %es:0x1000(%edi)
    movl $0, %es:0x1004(%edi)
    movl $0x83, %es:0x2000(%edi)
    movl $0, %es:0x2004(%edi)
    mov %cr4, %eax
    or $0x20, %al
    mov %eax, %cr4
    mov %edi, %cr3
    mov $0xc0000080, %ecx
    rdmsr
    or $0x100, %ax
    wrmsr
    lgdtl %cs:(0xff00 + gdtr - start)
    mov %cr0, %eax
    or $0x80000001, %eax
    mov %eax, %cr0
    ljmpl $8, $(0xfff00 + long - start)
    .code64
long:
    mov $0x31, %al
    out %al, $0xf4
    hlt
    .balign 8
gdt:
    .quad 0
    .quad 0x00209a0000000000
gdtr:
    .word 15
    .long 0xfff00 + gdt - start
    .org 0xf0
    .code16
reset:
    ljmp $0xf000, $0xff00
    .org 0x100
