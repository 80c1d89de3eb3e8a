# Scripts written for CoreOS expect the v2 API.
export ETCDCTL_API="${ETCDCTL_API:-2}"
PATH="$PATH:/opt/bin"
# Configs for Container Linux and Flatcar set variables there.
[ ! -r /etc/profile.env ] || . /etc/profile.env
