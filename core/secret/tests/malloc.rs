//! Test that freed memory returns to the system, also after large blocks were freed and with several threads.
//!
//! It is the only test of this binary because it changes the allocator of the whole process.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(clippy::unwrap_used, reason = "tests")]

const MIB: usize = 1 << 20;

/// Sizes of this process in bytes: mapped, and resident.
fn sizes() -> (usize, usize) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap()
    };
    (kib("VmSize:") * 1024, kib("VmRSS:") * 1024)
}

#[test]
fn freed_memory_goes_back_to_the_system() {
    assert!(dstack_secret::return_freed_memory());
    // By default glibc would raise its threshold here and keep later blocks of this size in the heap.
    drop(std::hint::black_box(vec![1u8; 24 * MIB]));
    let (mapped, resident) = sizes();
    // Large blocks that are freed, between small ones that stay.
    let rows: Vec<(Vec<u8>, Box<[u8; 64]>)> = (0..64).map(|_| (vec![1u8; 2 * MIB], Box::new([1u8; 64]))).collect();
    assert!(sizes().1 > resident + 100 * MIB, "the instrument sees what is in use");
    let kept: Vec<Box<[u8; 64]>> = rows.into_iter().map(|(_freed, row)| row).collect();
    let after = sizes().1;
    assert!(after < resident + 16 * MIB, "{} MiB stay", after.saturating_sub(resident) / MIB);

    // Threads that allocate at the same time share one arena: each further arena would map 64 MiB.
    let barrier = std::sync::Barrier::new(9);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let held: Vec<Vec<u8>> = (0..100).map(|_| vec![1u8; 4096]).collect();
                barrier.wait();
                barrier.wait();
                drop(held);
            });
        }
        barrier.wait();
        let grown = sizes().0.saturating_sub(mapped);
        barrier.wait();
        assert!(grown < 4 * 64 * MIB, "{} MiB more are mapped", grown / MIB);
    });
    drop(kept);
}
