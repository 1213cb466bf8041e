#!/bin/sh
# Boots systemd for containers.py, as PID 1 of new PID and mount namespaces.
#   container_init.sh ROOT CGROUP UID SOURCE PACKAGES PYTHON_PREFIX
set -eu
[ $$ = 1 ]
echo 0 >"$2/cgroup.procs"
mount --bind "$1" "$1"
cd "$1"
mount --bind -o ro /usr usr
mount --bind -o ro "$4" mnt/source
mount --bind -o ro "$5" mnt/packages
mount --bind -o ro "$6" ".$6"
mount -t proc proc proc
for directory in dev sys; do mount -t tmpfs -o "mode=755,uid=$3,gid=$3" tmpfs $directory; done
mkdir -p sys/fs/cgroup dev/pts
for device in null zero full random urandom tty; do
  touch dev/$device
  mount --bind /dev/$device dev/$device
done
ln -s pts/ptmx dev/ptmx
pivot_root . mnt/old
umount --lazy /mnt/old

# The caller maps the ids of the user namespace between `echo` and `read`.
exec unshare --user --keep-caps sh -ec 'echo; read -r _; exec "$@" >&2' - \
  setpriv --reuid 0 --regid 0 --clear-groups --inh-caps=-all --ambient-caps=-all --pdeathsig KILL \
  unshare --mount --uts --ipc --cgroup --pid --kill-child --mount-proc sh -ec '
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -t devpts devpts /dev/pts
    mount --make-rshared /
    ln -s /var/log/systemd.log /dev/console
    export container=test SYSTEMD_UNIT_PATH=/etc/systemd/system SYSTEMD_GENERATOR_PATH=/none
    exec /lib/systemd/systemd --unit=multi-user.target --log-target=console'
