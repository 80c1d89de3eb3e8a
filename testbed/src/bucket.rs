//! A real server for S3, with the bucket `backups`.

use std::time::Duration;

use crate::error::LabError;
use crate::net::Net;
use crate::operator::Operator;
use crate::process::{Lifetime, RunningProgram};

const START_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the variables of a client, as words for a shell.
#[must_use]
pub fn variables() -> String {
    format!(
        "AWS_ACCESS_KEY_ID=lab AWS_SECRET_ACCESS_KEY=open-sesame AWS_ENDPOINT_URL=http://{}:8333",
        Net::host()
    )
}

/// Starts the server on the operator's computer.
pub fn start(operator: &Operator) -> Result<RunningProgram, LabError> {
    let (weed, host) = (crate::peers().join("seaweedfs/bin/weed"), Net::host());
    let flags = "-master.telemetry=false -master.volumeSizeLimitMB 64 -volume.max 100";
    let server = format!(
        "mkdir s3; {} exec '{}' server -s3 -dir s3 -ip {host} {flags}",
        variables(),
        weed.display()
    );
    let running =
        operator.program(&server).start(Lifetime::Owned, &operator.home.join("s3.log"))?;

    let sign = "--aws-sigv4 aws:amz:us-east-1:s3 -u lab:open-sesame -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'";
    // A server that is still starting can make the bucket, and yet fail the request.
    let curl = format!("curl -sSf {sign} {host}:8333/backups");
    operator.until(&format!("{curl} -X PUT || {curl} --head"), START_TIMEOUT)?;
    Ok(running)
}
