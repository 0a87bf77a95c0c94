<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>counter</name>
  <uuid>00000000-0000-4000-8000-0000000000c0</uuid>
  <memory unit='MiB'>32</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <emulator>$QEMU</emulator>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
    <disk type='block'>
      <driver name='qemu' type='raw' cache='directsync' error_policy='stop'/>
      <source dev='/dev/blkrepl/vm'/>
      <target dev='vda' bus='virtio'/>
    </disk>
    <disk type='block'>
      <driver name='qemu' type='raw' cache='none'/>
      <source dev='/dev/blkrepl/vm-data'/>
      <target dev='vdb' bus='virtio'/>
    </disk>
  </devices>
  <!-- Both hosts append to one serial log. The ballast lets a throttled migration last. -->
  <qemu:commandline>
    <qemu:arg value='-chardev'/>
    <qemu:arg value='file,id=log,path=$DIR/serial,append=on'/>
    <qemu:arg value='-serial'/>
    <qemu:arg value='chardev:log'/>
    <qemu:arg value='-device'/>
    <qemu:arg value='loader,file=$DIR/ballast,addr=0x200000,force-raw=on'/>
  </qemu:commandline>
</domain>
