//! Connects to the origin of a URL.

use std::io;

use tokio::time::Instant;

use crate::net::{Address, Alpn, Io, Net, dial, within};
use crate::url::Origin;

/// Connects to `origin`, encrypted if its scheme says so. `until` is the deadline, as for [`dial`].
pub async fn connect(
    net: &dyn Net,
    origin: &Origin,
    alpn: Alpn,
    until: Option<Instant>,
) -> io::Result<Box<dyn Io>> {
    let io = match origin {
        Origin::Tcp { host, port, .. } => dial(net, host, *port, until).await?,
        Origin::Unix { path, .. } => {
            within(until, net.connect(&Address::Unix(path.clone()))).await??
        }
    };
    if !origin.is_encrypted() {
        return Ok(io);
    }
    within(until, net.secure(io, origin.server_name(), alpn)).await?
}
