#!/bin/bash
# Fence agent of the test. It confirms that a host is off once the test has ended all of the host's processes.
while IFS='=' read -r key value; do
    case $key in
        action) action=$value ;;
        port) host=$value ;;
    esac
done
case $action in
    metadata)
        echo '<resource-agent name="fence_test"><parameters><parameter name="port"/></parameters>'
        echo '<actions><action name="off"/><action name="reboot"/><action name="monitor"/></actions></resource-agent>'
        ;;
    off | reboot) test -e "/run/lab/$host.off" ;;
esac
