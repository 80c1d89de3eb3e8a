//! The suite `soak`. It installs and builds only what the selected cases need.

use super::table::{NODES, images, prepare_nodes};
use crate::board::Board;
use crate::build::{self, Build};
use crate::dist::Dist;
use crate::packages::{self, Need};
use crate::run::Failure;
use crate::{nextest, peers, released};

pub(super) fn run(build: Build, cases: &[&str]) -> Result<(), Failure> {
    let what =
        "--test cluster --test netns --test nodes --test sim --test vm --filterset test(soak_)";
    let list = nextest::command("list", what);
    let selected = list.args(cases).text()?;
    released::images(&selected)?;
    if build == Build::Release {
        build::released()?;
    }
    if selected.contains("members_are_updated") {
        released::previous_program()?;
    }
    if selected.contains("soak_disks") {
        packages::ensure(&[Need::Ignition, Need::Tpm])?;
    }
    if ["disk_use_levels_off", "soak_renewals", "soak_healing", "soak_install"]
        .iter()
        .any(|name| selected.contains(name))
    {
        packages::ensure(&[Need::Nodes])?;
    }
    if selected.contains("soak_feed") {
        packages::ensure(&[Need::Dist, Need::Feed, Need::FileServer, Need::Mirror])?;
    }
    if selected.contains("follows_a_feed") {
        packages::ensure(&[Need::Nodes, Need::FileServer])?;
    }
    if selected.contains("soak_guide") {
        packages::ensure(&[Need::Feed])?;
        peers::prometheus()?;
    }
    if ["soak_applications", "soak_backups", "soak_chaos", "soak_guide"]
        .iter()
        .any(|name| selected.contains(name))
    {
        packages::ensure(&[Need::Nodes, Need::Archive, Need::CondaForge])?;
        peers::applications()?;
    }
    if ["soak_chaos", "soak_guide", "soak_sites"].iter().any(|name| selected.contains(name)) {
        packages::ensure(&[Need::NameServers])?;
    }
    if selected.contains("soak_history") {
        packages::ensure(&[Need::Syslog, Need::Browser])?;
    }
    if selected.contains("soak_patroni") || selected.contains("soak_backups_of_four") {
        packages::ensure(&[Need::Nodes, Need::Archive])?;
        peers::patroni()?;
    }
    if ["soak_healing_replaces", "soak_backups", "soak_pairs"]
        .iter()
        .any(|it| selected.contains(it))
    {
        packages::ensure(&[Need::CondaForge])?;
        peers::s3()?;
    }
    if selected.contains("docker_compose") {
        packages::ensure(&[Need::CondaForge])?;
        peers::compose()?;
    }
    if selected.contains("page_fits") || selected.contains("soak_browser") {
        packages::ensure(&[Need::Browser])?;
    }
    if selected.contains("testbed::nodes") {
        packages::ensure(NODES)?;
        prepare_nodes()?;
    }
    if selected.contains("testbed::vm") || selected.contains("demonstration") {
        images(build)?;
    }
    if selected.contains("soak_platform") || selected.contains("soak_live") {
        packages::ensure(&[Need::Platforms])?;
    }
    if selected.contains("soak_kubernetes") {
        // The control plane of two cases is on a container node.
        packages::ensure(&[Need::CondaForge, Need::Nodes])?;
        build::KUBERNETES.into_iter().try_for_each(build::lab_kubernetes)?;
    }
    if selected.contains("try_runs_a_release") {
        packages::ensure(&[Need::Dist, Need::Sandbox])?;
        Dist::default().build(Build::Dev)?;
    }
    if selected.contains("production_image") || selected.contains("releases_are_made") {
        packages::ensure(&[Need::Dist, Need::FileServer])?;
        build::released()?;
    }
    if selected.contains("soak_install") || selected.contains("soak_guide_leads_the_production") {
        packages::ensure(&[Need::Dist, Need::Platforms])?;
        peers::stock("stock", "initramfs-tools", Board::Amd64)?;
    }
    if selected.contains("soak_install_switches_from_dracut") {
        peers::stock("stock-dracut", "dracut", Board::Amd64)?;
    }
    prepare_arm64(&selected)?;
    if selected.contains("releases_are_made") {
        // It downloads the packages now, since the test does not get the user's proxy.
        build::image(Build::Dev)?;
    }
    if selected.contains("soak_live") || selected.contains("soak_install") {
        build::live_image(build)?;
    }
    build::programs(&["corebox"])?;
    nextest::run(build, what, cases)
}

fn prepare_arm64(selected: &str) -> Result<(), Failure> {
    if selected.contains("soak_boards") {
        build::programs_for(Board::Arm64, &["corebox"])?;
        peers::emulator(Board::Arm64)?;
    }
    if selected.contains("soak_arm64") {
        let machines = Need::MachinesOf(Board::Arm64);
        packages::ensure(&[Need::Dist, Need::FileServer, Need::Nodes, Need::Platforms, machines])?;
        build::arm64_images()?;
        peers::stock("stock-arm64", "initramfs-tools", Board::Arm64)?;
    }
    Ok(())
}
