---
memory_mib: @MEMORY@
cpu_count: @CPUS@
