//! Command lines of `flanneld`, `flannel` and `mk-docker-opts`. No decisions here.

pub mod flannel;
pub mod flanneld;
pub mod mk_docker_opts;
