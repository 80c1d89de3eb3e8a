//! Variables that VMware's hypervisor offers to this machine.

use std::io;

/// Returns the variable `guestinfo.NAME`, if it is set.
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
pub(super) fn guestinfo(name: &str) -> io::Result<Option<String>> {
    if !vmw_backdoor::is_vmware_cpu() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let mut hypervisor = vmw_backdoor::access_backdoor_privileged().map_err(io::Error::other)?;
    let mut channel = hypervisor.open_enhanced_chan().map_err(io::Error::other)?;
    let key = format!("guestinfo.{name}");
    let value = channel.get_guestinfo(key.as_bytes()).map_err(io::Error::other)?;
    Ok(value.map(String::from_utf8_lossy_owned))
}

#[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
pub(super) fn guestinfo(_name: &str) -> io::Result<Option<String>> {
    Err(io::ErrorKind::Unsupported.into())
}
