# Adds io_uring to a seccomp profile:  jq -f seccomp.jq default.json > floe.json
.syscalls += [{names: ["io_uring_setup", "io_uring_enter", "io_uring_register"], action: "SCMP_ACT_ALLOW"}]
