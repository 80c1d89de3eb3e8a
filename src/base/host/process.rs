//! Resources of this process, read from `proc(5)`: time, memory, descriptors, command line.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::linux_only;

/// Mount point of procfs.
pub const PROC: &str = "/proc";

/// Clock ticks per second in procfs (`USER_HZ`). The value is the same on every Linux.
const TICKS: f64 = 100.0;

/// Resources of this process.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Process {
    /// CPU time in seconds.
    pub cpu_seconds: f64,
    /// Start time in seconds since the Unix epoch.
    pub start_seconds: f64,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// Virtual memory in bytes.
    pub virtual_bytes: u64,
    /// Number of open descriptors.
    pub open_fds: u64,
    /// Largest number of open descriptors.
    pub max_fds: u64,
    /// Command line.
    pub arguments: Vec<String>,
}

/// Reads the resources of this process from procfs at `proc`.
pub fn read(proc: &Path) -> io::Result<Process> {
    let text = |name: &str| fs::read_to_string(proc.join(name));
    let open = fs::read_dir(proc.join("self/fd"))?.count();
    let arguments = text("self/cmdline")?;
    let arguments = arguments.trim_end_matches('\0').split('\0').map(str::to_owned).collect();
    let process = Process { open_fds: open as u64, arguments, ..Process::default() };
    let parsed = parse(process, &text("self/stat")?, &text("self/status")?, &text("stat")?);
    let mut process = parsed.ok_or(io::ErrorKind::InvalidData)?;
    process.max_fds = descriptors().unwrap_or(u64::MAX);
    Ok(process)
}

/// Returns the current limit of open descriptors, if there is one.
pub fn descriptors() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft limit of open descriptors to the hard limit.
pub fn raise_descriptors() -> io::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}

/// Lets the calling thread take turns with others instead of interrupting them. It then finds more work at
/// once.
#[expect(unsafe_code, reason = "rustix has no scheduling policies")]
pub fn take_turns() -> io::Result<()> {
    linux_only!({
        let parameters = libc::sched_param { sched_priority: 0 };
        // SAFETY: the call reads the parameters, which outlive it. Zero is the calling thread.
        checked(unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters) })
    })
}

/// Makes the kernel give memory to this process in small pages, so that it takes no more than it uses.
pub fn use_small_pages() -> io::Result<()> {
    linux_only!(Ok(rustix::thread::disable_transparent_huge_pages(true)?))
}

/// Loads a kernel for the next `systemctl kexec`. The files are not needed afterwards.
#[expect(unsafe_code, reason = "neither rustix nor libc wraps this call")]
pub fn load_kernel(kernel: &fs::File, initrd: &fs::File, options: &str) -> io::Result<()> {
    let options = std::ffi::CString::new(options)?;
    let (bytes, no_flags) = (options.as_bytes_with_nul().len(), 0_usize);
    let [kernel, initrd] = [kernel, initrd].map(|file| libc::c_long::from(file.as_raw_fd()));
    // SAFETY: the call reads both files, which stay open, and as many bytes as `options` has.
    linux_only!(checked(unsafe {
        libc::syscall(libc::SYS_kexec_file_load, kernel, initrd, bytes, options.as_ptr(), no_flags)
    }))
}

/// Returns the error of a system call that has not returned zero.
fn checked(result: impl Into<i64>) -> io::Result<()> {
    if result.into() == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns freed memory to the kernel. By itself mimalloc does so only while the program allocates.
pub fn return_free_memory() {
    #[cfg(target_os = "linux")]
    mimalloc::collect(true);
}

fn parse(known: Process, stat: &str, status: &str, system: &str) -> Option<Process> {
    // The program name is in parentheses and may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
    let kib = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim_start_matches(':').split_whitespace().next()?.parse::<u64>().ok()
    };
    let boot = system.lines().find_map(|line| line.strip_prefix("btime "))?;
    Some(Process {
        // Fields 14, 15 and 22 of `proc_pid_stat(5)`. Index 0 is field 3.
        cpu_seconds: (ticks(11)? + ticks(12)?) / TICKS,
        start_seconds: boot.trim().parse::<f64>().ok()? + ticks(19)? / TICKS,
        resident_bytes: kib("VmRSS")? * 1024,
        virtual_bytes: kib("VmSize")? * 1024,
        ..known
    })
}

/// Keeps each page of this process in memory from its first use on. That needs `CAP_IPC_LOCK`.
#[expect(unsafe_code, reason = "rustix is built without its module `mm`")]
pub fn lock_used_pages() -> io::Result<()> {
    // SAFETY: the call takes only flags, and changes the contents of no memory.
    linux_only!(checked(unsafe {
        libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT)
    }))
}

#[cfg(test)]
mod tests {
    use std::alloc::{GlobalAlloc as _, Layout};

    use super::*;

    #[test]
    fn procfs_files_are_parsed() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 1 0 0 0 150 50 0 0 20 0 3 0 2000 9 9 9";
        let status = "Name:\ta\nVmSize:\t    200 kB\nVmRSS:\t     10 kB\n";
        let process = parse(Process::default(), stat, status, "cpu 1\nbtime 1000\n").unwrap();
        let expected = Process {
            cpu_seconds: 2.0,
            start_seconds: 1020.0,
            resident_bytes: 10 << 10,
            virtual_bytes: 200 << 10,
            ..Process::default()
        };
        assert_eq!(process, expected);
    }

    #[test]
    fn pages_are_locked_unless_the_kernel_refuses() {
        let is_locked = lock_used_pages().is_ok();
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let locked = status.lines().find(|line| line.starts_with("VmLck:")).unwrap();
        assert_eq!(!locked.ends_with(" 0 kB"), is_locked, "{locked}");
    }

    #[test]
    fn this_process_is_read() {
        let process = read(Path::new(PROC)).unwrap();
        assert!(process.open_fds > 2 && process.max_fds >= process.open_fds, "{process:?}");
        assert!(process.resident_bytes > 100_000 && !process.arguments.is_empty(), "{process:?}");
    }

    #[test]
    #[expect(unsafe_code, reason = "tests have the C library's allocator")]
    fn freed_memory_is_returned() {
        const BYTES: usize = 256 << 20;
        let resident = || usize::try_from(read(Path::new(PROC)).unwrap().resident_bytes).unwrap();
        let layout = Layout::new::<[u8; BYTES]>();
        // SAFETY: the size is not zero.
        let block = unsafe { mimalloc::MiMalloc.alloc(layout) };
        // SAFETY: the block has this size.
        unsafe { block.write_bytes(1, BYTES) };
        let full = resident();
        // SAFETY: it is not used again.
        unsafe { mimalloc::MiMalloc.dealloc(block, layout) };
        return_free_memory();
        assert!(resident() < full - BYTES / 2);
    }

    #[test]
    fn empty_file_is_not_loaded_as_a_kernel() {
        let empty = tempfile::tempfile().unwrap();
        assert!(load_kernel(&empty, &empty, "quiet").unwrap_err().raw_os_error().is_some());
    }
}
