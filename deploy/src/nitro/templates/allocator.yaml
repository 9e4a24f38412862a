---
memory_mib: @MEMORY@
cpu_count: 2
