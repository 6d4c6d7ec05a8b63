# shellcheck shell=bash disable=SC2154 # the variables stand before this, in what `cluster` sends
# Installs the server and starts it with systemd.
programs flightcache-server flightcache
# Use the instance store, if there is one, for the disk cache, which stays warm across server restarts.
store=$(lsblk --nodeps --noheadings --output NAME,MODEL | awk '/Instance Storage/ {print "/dev/" $1; exit}')
# SQL statements spill to the cache's disk, because Debian's /tmp is memory.
spill_mib=8192
if [[ $store ]]; then
  mkfs.ext4 -q -E nodiscard "$store"
  # systemd keeps a dynamic user's cache here, and exposes it as /var/cache/flightcache.
  install -d -m 0700 /var/cache/private
  install -d /var/cache/private/flightcache
  mount -o noatime "$store" /var/cache/private/flightcache
  # The file system reserves 5% of the disk.
  disk="disk = [\"/var/cache/flightcache\"]
disk_capacity = \"$(($(blockdev --getsize64 "$store") * 9 / 10 / 2 ** 20 - spill_mib))MiB\"
sql_spill = \"${spill_mib}MiB\""
else
  # The root volume is small, so spill files may use at most half of its free space.
  free_mib=$(df --block-size=1M --output=avail /var/cache | tail -n 1)
  disk="sql_spill = \"$((free_mib / 2 < spill_mib ? free_mib / 2 : spill_mib))MiB\""
fi
address=$(hostname -I | cut -d' ' -f1)
[[ ! ${zone:-} ]] || disk+=$'\n'"zone = \"$zone\""
install -d /etc/flightcache
cat >/etc/flightcache/flightcache.toml <<END
listen = "0.0.0.0:50051"
admin = "0.0.0.0:50052"
# The security group lets nobody in but the run's own servers and clients.
open = true
advertise = "grpc+tcp://$address:50051"
gossip = "$address:50053"
cluster = "$cluster"
seed = ["${seed:-$address}:50053"]
data_directory = "/var/lib/flightcache"
capacity = "$capacity"
sql_spill_directory = "/var/cache/flightcache/spill"
$disk

[[source]]
url = "$objects/"
END
cat >/etc/systemd/system/flightcache-server.service <<END
[Unit]
Description=Flightcache
Wants=network-online.target
After=network-online.target

[Service]
# Remove any spill files that a killed server left behind.
ExecStartPre=/bin/rm -rf /var/cache/flightcache/spill
ExecStart=/usr/local/bin/flightcache-server --config /etc/flightcache/flightcache.toml
Environment=AWS_REGION=$region
DynamicUser=yes
StateDirectory=flightcache
CacheDirectory=flightcache
PrivateTmp=yes
ProtectSystem=strict
ProtectHome=yes
NoNewPrivileges=yes
LimitNOFILE=65536
Restart=always
# Allow time for the drain, plus 30 seconds to hand over hot chunks.
TimeoutStopSec=60

[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
systemctl enable --now flightcache-server
