//! `corebox machine install`, and the command by which a server loads the new kernel for it.

use std::fs::File;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::admin::owner::Owner;
use crate::cli::{cluster_folder, consent, directory_option, option, switch, text, texts, verb};
use crate::error::Result;
use crate::install::Request;
use base::cli::context::Contexts;
use base::cli::output::Output;
use base::cli::runtime;
use update::wire::boot_files::KernelOptions;

pub(super) const NAMES: [&str; 2] = ["install", "load-kernel"];

pub(super) fn commands() -> [Command; 2] {
    let servers =
        Arg::new("servers").value_name("[USER@]HOST").required(true).action(ArgAction::Append);
    let install = verb(NAMES[0], "Erase servers that run Debian, Ubuntu or a rescue system, and make them machines of the cluster").args([
        servers.help("Server, as `ssh` takes it; another user than root needs `sudo` without a password"),
        option("release", "DIR|URL", "Files of `cargo xtask dist`, or the URL of a feed").required(true),
        option("key", "FILE", "Public key that has signed them; a URL needs it"),
        option("disk", "DEVICE", "Disk for the system [default: that of the old one]"),
        option("wipe", "DEVICE", "Further disk to erase, such as the other half of a mirror").action(ArgAction::Append),
        switch("overwrite", "Erase a disk even if it has CoreBox, with the data of its machine"),
        option("member", "HOST", "Make the server a member at this address [default: if the configs list one of its own]"),
        option("kernel-options", "OPTIONS", "Options that each boot adds to the kernel command line").value_parser(KernelOptions::parse),
        directory_option(),
        switch("no-kexec", "Write the disk from a rescue system, without a preflight check of the new system"),
        switch("plan", "Only show what would be erased"),
        switch("yes", "Do not ask"),
    ]);

    let files = ["KERNEL", "INITRD", "OPTIONS"].map(|name| Arg::new(name).required(true));
    [install, verb(NAMES[1], "Load a kernel for `systemctl kexec`").args(files).hide(true)]
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    if verb == NAMES[1] {
        let [kernel, initrd] = ["KERNEL", "INITRD"].map(|name| File::open(text(matches, name)));
        return Ok(base::host::process::load_kernel(&kernel?, &initrd?, text(matches, "OPTIONS"))?);
    }

    let request = Request {
        servers: texts(matches, "servers"),
        release: text(matches, "release").to_owned(),
        key: matches.get_one::<String>("key").map(PathBuf::from),
        disk: matches.get_one("disk").cloned(),
        wipe: texts(matches, "wipe"),
        overwrites: matches.get_flag("overwrite"),
        member: matches.get_one("member").cloned(),
        kernel_options: matches.get_one("kernel-options").cloned().unwrap_or_default(),
        skips_kexec: matches.get_flag("no-kexec"),
        only_plans: matches.get_flag("plan"),
    };
    let contexts = Contexts::of_user()?;
    let (name, folder) = cluster_folder(text(matches, "directory"), &contexts)?;

    runtime::on_this_thread(Box::pin(
        Owner { name: &name, folder, contexts, output }.install(&request, consent(matches)),
    ))
}
