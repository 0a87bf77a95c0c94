#!/bin/bash
# Takes the place of ocf:heartbeat:Filesystem: the kernel's NBD client does not work in a network namespace.
# Each start appends the host's name to a list in the volume, and stays attached like a mounted file system.
pid_file=/run/writer.pid
runs() { [ -s $pid_file ] && kill -0 "$(cat $pid_file)" 2>/dev/null; }

case $1 in
    meta-data) exec "$(dirname "$0")/.Filesystem" meta-data ;;
    start)
        nbdsh -u "nbd+unix:///${OCF_RESKEY_device##*/}?socket=/run/blkrepl/nbd.sock" -c "
import os, pathlib, time
hosts = h.pread(4096, 0).rstrip(bytes(1)) + b'$HOSTNAME '
h.pwrite(hosts, 0)
pathlib.Path('/run/writer.hosts').write_bytes(hosts)
pathlib.Path('$pid_file').write_text(str(os.getpid()))
time.sleep(900)" &>>/var/log/writer.log &
        until runs; do
            kill -0 $! || exit 1
            sleep 0.05
        done
        ;;
    stop)
        while runs; do kill "$(cat $pid_file)" && sleep 0.05; done
        rm -f $pid_file /run/writer.hosts
        ;;
    monitor) runs || exit 7 ;;
esac
