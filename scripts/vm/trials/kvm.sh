# The isolation level `vm` boots a guest with `-accel kvm`, on the SVM that the outer machine emulates.
# shellcheck shell=bash
doctor() { /srv/atoll/target/release/atoll doctor >/root/doctor.log 2>&1 || true; }
reports() { grep -q "$1" /root/doctor.log || fail "doctor did not print '$1': $(cat /root/doctor.log)"; }
mkdir -p /usr/local/lib/atoll && ln -sfn /srv/atoll/released /usr/local/lib/atoll/vm

modprobe --remove kvm_amd kvm
rm -f /dev/kvm
doctor
reports '^note .*/dev/kvm is missing'

# With a second CPU, the nested guest takes twice as long to boot, which is close to its deadline.
echo 0 >/sys/devices/system/cpu/cpu1/online
modprobe kvm_amd || skip "the emulator has no SVM"
doctor
if grep -q nx_huge_pages=never /root/doctor.log; then
  note "Linux $(uname -r) cannot freeze a guest; following doctor's advice"
  until_prints 60 '' modprobe --remove kvm_amd kvm
  modprobe kvm nx_huge_pages=never
  modprobe kvm_amd
  doctor
fi
reports '^ok .*a test sandbox (vm) started'
note "a guest has booted on KVM, and was frozen"
