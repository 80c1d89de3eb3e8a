//! Calls that the client for macOS does without.

/// Evaluates a fallible call that only Linux has. On another system it is an error of the kind `Unsupported`.
#[macro_export]
macro_rules! linux_only {
    ($call:expr) => {
        cfg_select! {
            target_os = "linux" => $call,
            _ => Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "this needs Linux").into()),
        }
    };
}
