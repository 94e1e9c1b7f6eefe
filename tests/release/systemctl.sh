#!/bin/sh
# Stands in for systemctl in a root that is not booted. It starts and stops a real server, with the unit's ExecStart.
set -eu

pid=$(cat /run/server.pid 2>/dev/null || echo 0)
is_active() { [ -e "/proc/$pid/exe" ]; }
state=$(if is_active; then echo active; else echo inactive; fi)

case " $* " in
    *' daemon-reload '* | *' NeedDaemonReload '*) ;;
    *' MainPID '*) echo "$pid" ;;
    *' ActiveState '*) echo "$state" ;;
    *' show '*) printf 'LoadState=loaded\nActiveState=%s\n' "$state" ;;
    *' is-active '*) is_active ;;
    *' is-enabled '*) cat /run/server.enabled ;;
    *' enable '*) echo enabled >/run/server.enabled ;;
    *' start '*)
        command=$(find /etc/systemd /usr/lib/systemd -name quorate-server.service -exec sed -n 's/^ExecStart=//p' {} +)
        # shellcheck disable=SC2086 # a command and its arguments
        setsid $command </dev/null >>/run/server.log 2>&1 &
        echo $! >/run/server.pid
        ;;
    *' disable --now '*)
        rm -f /run/server.enabled
        ! is_active || kill "$pid"
        while is_active; do sleep 1; done
        ;;
    *) echo "unexpected call: systemctl $*" >&2 && exit 1 ;;
esac
