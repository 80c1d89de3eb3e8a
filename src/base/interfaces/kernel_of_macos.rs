//! Only daemons ask for the interfaces, and macOS runs none.

use std::io::ErrorKind::Unsupported;

use crate::interfaces::{Call, Interfaces, Link, LinkAddress};

#[derive(Debug, Clone, Copy, Default)]
pub struct KernelInterfaces;

impl Interfaces for KernelInterfaces {
    fn links(&self) -> Call<'_, Vec<Link>> {
        Box::pin(async { Err(Unsupported.into()) })
    }

    fn addresses(&self) -> Call<'_, Vec<LinkAddress>> {
        Box::pin(async { Err(Unsupported.into()) })
    }

    fn default_route(&self) -> Call<'_, Option<u32>> {
        Box::pin(async { Err(Unsupported.into()) })
    }
}
