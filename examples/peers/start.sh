#!/bin/bash
# Starts five peers on this machine, over TLS. Peer 4 attacks. Keys, logs and models go to a new temporary folder.
# Arguments go to each peer:
#   ./start.sh --set federation.staleness=0
set -euo pipefail
work="$(mktemp -d)"
cp "$(dirname "${BASH_SOURCE[0]}")/peers.toml" "$work"
cd "$work"
pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true' EXIT

for id in 0 1 2 3 4; do
  byzflow keys new "node-$id" --dir "keys/node-$id" > /dev/null
  cp "keys/node-$id/own.crt" "node-$id.crt"
done
for id in 0 1 2 3 4; do
  byzflow keys trust node-[!$id].crt --dir "keys/node-$id"
done

for id in 0 1 2 3; do
  byzflow node peers.toml --id "$id" --keys "keys/node-$id" "$@" > "node-$id.log" 2>&1 &
  pids+=($!)
done
attack=(--set "nodes.byzantine=[4]" --set attack.name=sign_flip --set attack.knowledge=own)
byzflow node peers.toml --id 4 --keys keys/node-4 "${attack[@]}" "$@" > node-4.log 2>&1 &
pids+=($!)

for pid in "${pids[@]}"; do
  wait "$pid" || { tail -n 5 node-*.log; exit 1; }
done
pids=()
sed -n '/done after/,$p' node-0.log
grep -h "done after" node-[123].log
echo "logs and models are in $work"
