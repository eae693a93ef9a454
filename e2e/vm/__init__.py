"""A virtual machine with Debian 13, as our users have it: systemd, cgroup v2, AppArmor and its own kernel."""
