# The first process of a machine (machine.py), in namespaces of its own: it makes a root folder, prints its id and
# waits. Of this machine, the new one sees only /usr, /dev and PROGRAMS.
# usage: machine.sh NAME ROOT PROGRAMS
set -eu
name=$1 root=$2 programs=$3
read -r pid _ </proc/self/stat  # /proc still shows the ids outside

mount --make-rprivate /
mount --bind "$root" "$root"  # pivot_root needs a mount
cd "$root"
mkdir -p dev etc old opt/cni/bin opt/programs proc root run tmp sys usr var/log
chmod 1777 tmp
cp -P /bin /lib* /sbin .
cp -a /etc/alternatives /etc/group /etc/ld.so.cache /etc/nsswitch.conf /etc/passwd /etc/protocols /etc/services etc
ln -s /usr/lib/cni/* opt/cni/bin
mount --rbind /dev dev
mount --bind -o ro /usr usr
mount --bind -o ro "$programs" opt/programs
mount -t proc proc proc
echo 1 >proc/sys/net/ipv4/ip_forward
mount -t sysfs sysfs sys
mount -t bpf bpf sys/fs/bpf

# The same hierarchies of control groups as outside. Their root is the machine's own group.
while read -r source target type options _; do
  mkdir -p ".$target"
  mount -t "$type" -o "$options" "$source" ".$target"
  if [ "$type" != tmpfs ]; then
    [ ! -e ".$target/cgroup.clone_children" ] || echo 1 >".$target/cgroup.clone_children"  # inherit the cpuset
    mkdir -p ".$target/init"  # see for_programs in cgroups.py; stacked mounts list a hierarchy twice
    echo 0 >".$target/init/cgroup.procs"
  fi
done <<END
$(grep ' /sys/fs/cgroup' /proc/mounts)
END

# kubelet and Cilium set these for the whole kernel, not only for their machine. They get copies.
shared="kernel/keys/root_maxbytes kernel/keys/root_maxkeys kernel/panic kernel/panic_on_oops vm/overcommit_memory
  vm/panic_on_oom kernel/unprivileged_bpf_disabled kernel/timer_migration net/core/bpf_jit_enable
  net/core/fb_tunnels_only_for_init_net"
for file in $shared; do
  [ -e "proc/sys/$file" ] || continue
  mkdir -p "run/sysctl/${file%/*}"
  cat "proc/sys/$file" >"run/sysctl/$file"
  mount --bind "run/sysctl/$file" "proc/sys/$file"
done

hostname "$name"
echo "$name" >etc/hostname
pivot_root . old
umount -l old
rmdir old
mount --make-rshared /
echo "$pid"
exec env --ignore-signal=CHLD sleep infinity  # so the kernel forgets orphans that end
