# A boot sector that counts on its disk, some times a second, and obeys the power button. In its first boot it
# misses the first press, as a system that is still starting does.
#
# A record is two 16-bit numbers: the count, and which boot wrote it. It goes to the 4 KiB block with the number of the
# count, then to sector 1, where the next boot finds it. Then the serial port gets a line such as "002a 0003".

    .code16
    .set COUNT, 0x9000
    .set BOOT, COUNT + 2
    # Behind the sector that is read and written.
    .set PRESSES, COUNT + 512
    .set READ, 0x4200
    .set WRITE, 0x4300
    .set SERIAL, 0x3f8
    # ACPI's PM1 registers, where SeaBIOS puts them.
    .set PM_STATUS, 0x600
    .set PM_ENABLE, 0x602
    .set PM_CONTROL, 0x604
    .set BUTTON, 0x100
    .set SLEEP, 0x2000
    # The disk has 32 MiB.
    .set BLOCKS, 8192

    xor %ax, %ax
    mov %ax, %ds
    mov %ax, %ss
    mov $0x6000, %sp
    mov $PM_ENABLE, %dx
    mov $BUTTON, %ax
    out %ax, %dx
    mov $READ, %ax
    mov $1, %bx
    call disk
    incw BOOT
    movw $0, PRESSES

next:
    # The disk must have the last count, also on another host.
    pushl COUNT
    mov $READ, %ax
    mov $1, %bx
    call disk
    mov COUNT, %ax
    popl COUNT
    cmp COUNT, %ax
    jne off
    incw COUNT
    mov COUNT, %bx
    cmp $BLOCKS, %bx
    jae off
    shl $3, %bx
    mov $WRITE, %ax
    call disk
    mov $1, %bx
    mov $WRITE, %ax
    call disk
    mov $'\n', %al
    call put
    mov COUNT, %bx
    call hex
    mov $' ', %al
    call put
    mov BOOT, %bx
    call hex
    # Two ticks of the timer.
    sti
    hlt
    hlt
    mov $PM_STATUS, %dx
    in %dx, %ax
    test $BUTTON, %ax
    jz next
    # Writing the bit clears it.
    mov $BUTTON, %ax
    out %ax, %dx
    incw PRESSES
    mov PRESSES, %ax
    add BOOT, %ax
    cmp $2, %ax
    je next
    # A full stop says that the guest was asked to end.
    mov $'.', %al
    call put
off:
    mov $PM_CONTROL, %dx
    mov $SLEEP, %ax
    out %ax, %dx
    hlt
    jmp off

# Does %ax with sector %bx, through the BIOS. The stack holds the address packet.
disk:
    pushl $0
    pushw $0
    push %bx
    pushl $COUNT
    pushw $1
    pushw $16
    mov %sp, %si
    mov $0x80, %dl
    int $0x13
    jc off
    add $16, %sp
    ret

# Prints %bx.
hex:
    mov $4, %cx
1:  rol $4, %bx
    mov %bl, %al
    and $15, %al
    add $'0', %al
    cmp $'9', %al
    jbe 2f
    add $'a' - '9' - 1, %al
2:  call put
    loop 1b
    ret

put:
    mov $SERIAL, %dx
    out %al, %dx
    ret

    .org 510
    .word 0xaa55
    .org 4096
