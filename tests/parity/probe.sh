#!/bin/sh
# Prints what a process can see and do, as lines of "KIND NAME<tab>VALUE".
#   probe main ENDING [ARG...]   everything; then it waits for a signal
#   probe exec | probe check     the process alone; a check saves that in /dev/shm

fact() { printf '%s\t%s\n' "$1" "$2"; }
lines() { while read -r line; do fact "$1" "$line"; done; }

process() {
    fact arguments "$*"
    fact directory "$(pwd -P)"
    lines status </proc/$$/status
    lines rlimit </proc/$$/limits
    tr '\0' '\n' </proc/$$/environ | lines variable
    fact oom_score_adj "$(cat /proc/$$/oom_score_adj)"
    fact hostname "$(hostname)"
    fact "stream input" "$(stat -L -c '%F %t:%T' /proc/$$/fd/0)"
    fact "inherited descriptors" "$(ls /proc/self/fd | tr '\n' ' ')"
}

# recipe NAME SCRIPT: the script's output and whether it succeeds. Error messages depend on the cause, not the result.
recipe() { output=$(eval "$2" 2>/dev/null) && result=works || result=fails; fact "recipe $1" "$result $(echo $output)"; }

recipes() {
    recipe "log to /dev/stdout" '(exec 1>&3; echo >/var/log/app/access.log)' 3>&1
    recipe "log to /dev/stderr" '(exec 2>&3; echo >/var/log/app/error.log)' 3>&2
    recipe "log to pid 1" 'echo >/proc/1/fd/1'
    recipe "log to a named pipe" 'test -p /var/log/cron.log && exec 4<>/var/log/cron.log && echo line >&4 && head -n1 <&4'
    recipe "give a silenced log away" 'chown 101:101 /var/log/app/debug.log && stat -c %u /dev/null && chown 0:0 /dev/null'
    recipe "run hooks" 'for each in /docker-entrypoint.d/* /run/secrets/hook; do test ! -x $each || $each || exit; done'
    recipe "read secrets and configs" 'for each in /run/secrets/* /etc/app/* /settings; do cat $each || echo no; done'
    recipe "drop privileges" 'start-stop-daemon -S -c app -x /bin/id -n none -- -u'
    recipe "take over the data" 'chown 1000 /var/lib/app && chmod 700 /var/lib/app'
    recipe "read a private file" 'cat /etc/shadow'
    recipe "use file capabilities" '/opt/capable/grep CapEff /proc/self/status'
    recipe "add a host" 'echo 10.0.0.1 db >>/etc/hosts'
    recipe "change the resolver" 'echo options rotate >>/etc/resolv.conf'
    recipe "use a terminal" 'exec 4<>/dev/ptmx && stat -c "%a %g" /dev/pts/0'
    recipe "read random bytes" 'head -c4 /dev/urandom | wc -c'
    recipe "make a device" 'mknod /dev/shm/zero c 1 5'
    recipe "run from /dev/shm" 'cp /bin/probe /dev/shm/copy && /dev/shm/copy nothing'
    recipe chroot 'chroot / /bin/true'
    recipe mount 'mount -t tmpfs none /opt'
    recipe "raise the priority" 'renice -n -1 -p $(cut -d" " -f4 /proc/self/stat)'
    recipe "set a sysctl" 'echo 9 >/proc/sys/net/core/somaxconn'
    for each in / /tmp /run /run/secrets /run/app /etc/app /dev /dev/shm /var/lib/app /data /scratch /host "$PWD"; do
        recipe "write in $each" "touch $each/.new && rm $each/.new"
    done
}

limits() {
    for each in cgroup.controllers cpu.max memory.max memory.swap.max pids.max \
        cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us memory/memory.limit_in_bytes memory/memory.memsw.limit_in_bytes pids/pids.max; do
        fact "cgroup $each" "$(cat /sys/fs/cgroup/$each 2>/dev/null)"
    done
    for each in net/core/somaxconn net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range kernel/shmmax fs/mqueue/msg_max; do
        fact "sysctl $each" "$(echo $(cat /proc/sys/$each))"
    done
}

main() {
    process "$@"
    fact pid $$
    [ /proc/$$/fd/0 -ef /dev/null ] && fact "stream input is" "the task's /dev/null"
    lines mount </proc/self/mountinfo
    find / \( -path /proc -o -path /sys -o -path '/dev/shm/*' \) -prune \
        -o -exec stat -c 'file	%n|%F|%a|%u:%g|%s|%h|%t:%T|%Y|%N' {} + 2>/dev/null
    limits
    recipes
    for each in TERM INT QUIT HUP USR1 WINCH; do trap "fact signal $each; exit 7" $each; done
    trap "$2" USR2
    fact ready ""
    while :; do sleep 3600 & wait; done
}

case $1 in
main) main "$@" ;;
exec) process "$@" ;;
check) [ -e /dev/shm/check ] || { process "$@" >/dev/shm/partial; mv /dev/shm/partial /dev/shm/check; } ;;
esac
