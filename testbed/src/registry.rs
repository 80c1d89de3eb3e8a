//! Container registry of a lab: Debian's `docker-registry`, which the machines use as a mirror of Docker Hub.
//!
//! It has [`IMAGE`]: the system's busybox, which serves the example page on port 80. Kubernetes needs two more.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::board::Board;
use base::sha256::Sha256;
use serde_json::{Value, json};

use crate::error::{LabError, chain};
use crate::lab::Lab;
use crate::net::Net;
use crate::process::{Program, RunningProgram};
use crate::wait;

pub const IMAGE: &str = "coreos/example";

/// The user `ann` with the password `pw`.
pub const HTPASSWD: &str = "ann:$2y$04$dwziuiAW3Lr9RhYN5LO7r..rjn8PM.3BhHn4.eFA4tN9sfm26h8mO";

/// Script that fills the layer of [`IMAGE`] from a `/usr`.
const EXAMPLE: &str =
    "cp -r \"$0/share/corebox/example\" www && mkdir bin && cp \"$0/bin/busybox\" bin &&
    for name in cat httpd sh wget; do ln -s busybox bin/$name; done";

const PORT: u16 = 5000;
/// Timeout for the start and for a request, on a loaded machine.
const STEP: Duration = Duration::from_mins(1);
/// Prefix of the media types.
const OCI: &str = "application/vnd.oci.image";

/// Returns the `daemon.json` of a machine that uses the registry.
#[must_use]
pub fn daemon_json() -> String {
    json!({ "registry-mirrors": [url()], "insecure-registries": [public(), private()] }).to_string()
}

/// Returns the section of a cloud-config that writes [`daemon_json`].
#[must_use]
pub fn write_files() -> String {
    format!("write_files:\n  - {{path: /etc/docker/daemon.json, content: '{}'}}\n", daemon_json())
}

/// Returns the `daemon.json` for containers that use the network of their node.
#[must_use]
pub fn daemon_json_of_a_node() -> String {
    json!({ "registry-mirrors": [url()], "bridge": "none", "iptables": false, "ip-forward": false })
        .to_string()
}

pub(crate) fn url() -> String {
    format!("http://{}", public())
}

/// Returns the host and port of the registry.
#[must_use]
pub fn public() -> String {
    format!("{}:{PORT}", Net::host())
}

/// Returns the host and port of the registry that needs a login.
#[must_use]
pub fn private() -> String {
    format!("{}:{}", Net::host(), PORT + 1)
}

/// Returns the path of the registry's program.
#[must_use]
pub fn program() -> PathBuf {
    crate::peers().join("registry/docker-registry")
}

/// Starts an empty registry for the user of [`HTPASSWD`].
pub fn start_private(lab: &Lab) -> Result<RunningProgram, LabError> {
    let path = lab.dir().join("htpasswd");
    fs::write(&path, HTPASSWD).map_err(LabError::file("write", &path))?;
    serve(lab, "private", &private(), json!({"auth": {"htpasswd": {"realm": "lab", "path": path}}}))
}

fn serve(
    lab: &Lab,
    name: &str,
    address: &str,
    mut config: Value,
) -> Result<RunningProgram, LabError> {
    let dir = lab.folder(name)?;
    config["version"] = json!("0.1");
    config["http"] = json!({ "addr": address });
    config["storage"] = json!({ "filesystem": { "rootdirectory": dir.join("data") } });
    let mut running = Program::new(program())
        .arg("serve")
        .arg(write(&dir, "config.yml", &config)?)
        .inside(lab.id())
        .start(lab.lifetime(), &lab.dir().join(format!("{name}.log")))?;
    wait::until("the registry", STEP, || {
        let answer =
            running.check().and_then(|()| curl(lab).arg(format!("http://{address}/")).run(STEP));
        answer.map_err(|error| chain(&error))
    })?;
    Ok(running)
}

/// Starts the registry, and pushes the image.
pub fn start(lab: &Lab) -> Result<RunningProgram, LabError> {
    let running = serve(lab, "registry", &public(), json!({}))?;
    push_image(
        lab,
        (IMAGE, "latest"),
        (EXAMPLE, &crate::nodes::usr::unpacked()?),
        &example_settings(),
    )?;
    Ok(running)
}

fn example_settings() -> Value {
    json!({
        "Cmd": ["httpd", "-f", "-p", "80", "-h", "/www"],
        "ExposedPorts": { "80/tcp": {} },
        // As process 1, httpd does not end on SIGTERM.
        "StopSignal": "SIGKILL",
    })
}

/// Pushes [`IMAGE`] under another name, as an index with a variant from each of these system images.
pub fn push_variants(lab: &Lab, name: &str, images: &[(Board, &Path)]) -> Result<(), LabError> {
    let mut manifests = Vec::new();
    for (board, image) in images {
        let layer = pack(lab, name, (EXAMPLE, &crate::nodes::usr::unpack(image, false)?))?;
        let mut variant =
            push_variant(lab, (name, board.name()), *board, &layer, &example_settings())?;
        variant["platform"] = json!({"os": "linux", "architecture": board});
        manifests.push(variant);
    }
    push_manifest(lab, (name, "latest"), "index", json!({"manifests": manifests})).map(drop)
}

/// Pushes an image of busybox whose command is a script.
pub fn push_busybox(lab: &Lab, name: &str, script: &str) -> Result<(), LabError> {
    let fill = "mkdir bin && cp \"$0/bin/busybox\" bin/sh && ln -s sh bin/cat";
    let settings = json!({"Cmd": ["/bin/sh", "-c", script], "StopSignal": "SIGKILL"});
    push_image(lab, (name, "latest"), (fill, &crate::nodes::usr::unpacked()?), &settings)
}

/// Pushes this computer's `dnsmasq`, as a server of TCP and UDP.
pub fn push_dnsmasq(lab: &Lab) -> Result<(), LabError> {
    let copy = "cp --parents \"$0\" $(ldd \"$0\" | grep -o '/[^ ]*') .
        mkdir etc; echo nobody:x:65534:65534::/: > etc/passwd";
    let settings = json!({"Entrypoint": ["/usr/sbin/dnsmasq", "--no-daemon", "--no-resolv"], "StopSignal": "SIGKILL"});
    push_image(
        lab,
        ("library/dnsmasq", "latest"),
        (copy, Path::new("/usr/sbin/dnsmasq")),
        &settings,
    )
}

/// Pushes stand-ins for the images that each node of Kubernetes pulls: containerd's sandbox, and CoreDNS.
pub(crate) fn push_kubernetes(lab: &Lab, coredns: &Path) -> Result<(), LabError> {
    let usr = crate::nodes::usr::unpacked()?;
    // As process 1, a program ends on SIGTERM only by itself.
    let pause = json!({"Entrypoint": ["/sh", "-c", "trap exit TERM; /sleep inf & wait"]});
    push_image(
        lab,
        ("pause", "3.8"),
        ("cp \"$0/bin/busybox\" sh && ln -s sh sleep", &usr),
        &pause,
    )?;
    push_image(
        lab,
        ("coredns/coredns", "1.12.1"),
        ("cp \"$0\" .", coredns),
        &json!({"Entrypoint": ["/coredns"]}),
    )
}

/// Pushes `bulk:TAG`: busybox, and a file of random bytes that no other image has.
pub fn push_bulk(lab: &Lab, tag: &str, mebibytes: u32) -> Result<(), LabError> {
    let fill = format!("cp \"$0/bin/busybox\" . && head -c {mebibytes}M /dev/urandom > bulk");
    let settings = json!({"Entrypoint": ["/busybox"]});
    push_image(lab, ("library/bulk", tag), (&fill, &crate::nodes::usr::unpacked()?), &settings)
}

/// Pushes the stand-ins for official images that `testbed/inputs/applications` has the recipes of.
pub fn push_applications(lab: &Lab) -> Result<(), LabError> {
    for name in
        ["library/postgres", "gitea/gitea", "library/mariadb", "library/wordpress", "library/nginx"]
    {
        let short = name.rsplit('/').next().unwrap_or(name);
        push_layer(lab, (name, "latest"), &application_layer(short), &application_settings(short))?;
    }
    Ok(())
}

/// Pushes the stand-in for PostgreSQL as `postgres`, which hides no image of Docker Hub.
pub fn push_postgres(lab: &Lab) -> Result<(), LabError> {
    push_postgres_as(lab, ("postgres", "latest"))
}

/// Pushes it under a name and a tag.
pub fn push_postgres_as(lab: &Lab, name: (&str, &str)) -> Result<(), LabError> {
    let layer = crate::peers().join("postgres/postgres.tar");
    push_layer(lab, name, &layer, &application_settings("postgres"))
}

/// Pushes the image of the manual's Dockerfile as `patroni`. It also has Python.
pub fn push_patroni(lab: &Lab) -> Result<(), LabError> {
    let settings =
        json!({"User": "postgres", "Env": ["PATH=/usr/lib/postgresql/17/bin:/usr/sbin:/usr/bin"]});
    push_layer(
        lab,
        ("library/patroni", "latest"),
        &crate::peers().join("patroni/patroni.tar"),
        &settings,
    )
}

/// Returns the settings of a stand-in, with the volume and the stop signal of the official image. None of those has a
/// `HEALTHCHECK` or a `USER`. Gitea's stand-in has a user all the same, since Gitea's commands refuse to run as root.
fn application_settings(name: &str) -> Value {
    let database = |directory: &str, signal: &str| {
        let script = include_str!("../inputs/applications/images/as-app.sh");
        json!({"Entrypoint": ["/bin/sh", "-ec", script, directory], "Volumes": {directory: {}}, "StopSignal": signal})
    };

    match name {
        "postgres" => database("/var/lib/postgresql/data", "SIGINT"),
        "mariadb" => database("/var/lib/mysql", "SIGTERM"),
        "gitea" => json!({
            "Entrypoint": ["/entrypoint"],
            "Volumes": {"/data": {}},
            "User": "app",
            "Env": ["GITEA_WORK_DIR=/data", "GITEA_CUSTOM=/data"],
        }),
        "wordpress" => {
            json!({"Entrypoint": ["/entrypoint"], "Volumes": {"/var/www/html": {}}, "StopSignal": "SIGQUIT"})
        }
        _ => json!({"Entrypoint": ["/entrypoint"], "StopSignal": "SIGQUIT"}),
    }
}

/// Returns the archive with the files of such an image.
pub(crate) fn application_layer(name: &str) -> PathBuf {
    crate::peers().join(format!("applications/{name}.tar"))
}

/// Pushes an image with one layer, which a script fills.
fn push_image(
    lab: &Lab,
    (name, tag): (&str, &str),
    fill: (&str, &Path),
    settings: &Value,
) -> Result<(), LabError> {
    push_layer(lab, (name, tag), &pack(lab, name, fill)?, settings)
}

/// Returns the archive of what a script writes. That gets a path as `$0`.
fn pack(lab: &Lab, name: &str, (fill, source): (&str, &Path)) -> Result<PathBuf, LabError> {
    let dir = &lab.folder(&format!("registry/{name}"))?;
    let pack = format!(
        "mkdir \"$1/box\" && cd \"$1/box\" && {fill} && tar -cf ../layer.tar . && rm -r \"$1/box\""
    );
    Program::line("sh -c").arg(pack).args([source, dir]).run(STEP)?;
    Ok(dir.join("layer.tar"))
}

fn push_layer(
    lab: &Lab,
    name: (&str, &str),
    layer: &Path,
    settings: &Value,
) -> Result<(), LabError> {
    push_variant(lab, name, Board::OWN, layer, settings).map(drop)
}

/// Pushes an image for a board, and returns its descriptor.
fn push_variant(
    lab: &Lab,
    (name, tag): (&str, &str),
    board: Board,
    layer: &Path,
    settings: &Value,
) -> Result<Value, LabError> {
    let dir = &lab.folder(&format!("registry/{name}"))?;
    let layer = push_blob(lab, name, layer, "layer.v1.tar")?;
    let config = json!({
        "architecture": board,
        "os": "linux",
        "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] },
        "config": settings,
    });

    let config = push_blob(lab, name, &write(dir, "config.json", &config)?, "config.v1+json")?;
    push_manifest(lab, (name, tag), "manifest", json!({"config": config, "layers": [layer]}))
}

/// Uploads a `manifest` or an `index`, and returns its descriptor.
fn push_manifest(
    lab: &Lab,
    (name, tag): (&str, &str),
    kind: &str,
    mut fields: Value,
) -> Result<Value, LabError> {
    let kind = format!("{OCI}.{kind}.v1+json");
    fields["schemaVersion"] = json!(2);
    fields["mediaType"] = json!(kind);

    let put = curl(lab).args(["--header", &format!("Content-Type: {kind}"), "--upload-file"]);
    let put = put.arg(write(&lab.folder(&format!("registry/{name}"))?, "manifest.json", &fields)?);
    put.arg(format!("{}/v2/{name}/manifests/{tag}", url())).run(STEP)?;
    Ok(descriptor(&kind, fields.to_string().as_bytes()))
}

fn descriptor(kind: &str, bytes: &[u8]) -> Value {
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(bytes)));
    json!({ "mediaType": kind, "digest": digest, "size": bytes.len() })
}

/// Uploads a file, and returns its descriptor.
fn push_blob(lab: &Lab, name: &str, path: &Path, kind: &str) -> Result<Value, LabError> {
    let bytes = fs::read(path).map_err(LabError::file("read", path))?;
    let blob = descriptor(&format!("{OCI}.{kind}"), &bytes);
    let begin = curl(lab).args(["--request", "POST", "--write-out", "%header{location}"]);
    let location = begin.arg(format!("{}/v2/{name}/blobs/uploads/", url())).run(STEP)?;
    curl(lab)
        .arg("--upload-file")
        .arg(path)
        .arg(format!("{location}&digest={}", blob["digest"].as_str().unwrap_or_default()))
        .run(STEP)?;
    Ok(blob)
}

fn curl(lab: &Lab) -> Program {
    Program::line("curl --disable --fail --silent --show-error --noproxy *").inside(lab.id())
}

fn write(dir: &Path, name: &str, value: &Value) -> Result<PathBuf, LabError> {
    let path = dir.join(name);
    fs::write(&path, value.to_string()).map_err(LabError::file("write", &path))?;
    Ok(path)
}
