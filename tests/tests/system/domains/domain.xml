<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>counter</name>
  <uuid>00000000-0000-4000-8000-0000000000c0</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <emulator>$QEMU</emulator>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
  <!-- libvirt 9.0 has no element for the reconnect delay. Both hosts append to one serial log. -->
  <qemu:commandline>
    <qemu:arg value='-drive'/>
    <qemu:arg value='if=none,id=vol0,format=raw,file=nbd+unix:///vol0?socket=$SOCKET,file.reconnect-delay=60'/>
    <qemu:arg value='-device'/>
    <qemu:arg value='virtio-blk-pci,drive=vol0,addr=0x10,bootindex=1,write-cache=off,werror=stop,rerror=stop'/>
    <qemu:arg value='-chardev'/>
    <qemu:arg value='file,id=log,path=$DIR/serial,append=on'/>
    <qemu:arg value='-serial'/>
    <qemu:arg value='chardev:log'/>
  </qemu:commandline>
</domain>
