# shellcheck shell=bash
# Distinguishes the module's files from the user's. A path belongs to the module if the module or a node uses that name,
# and the path did not exist beforehand. Symbolic links always belong to the user.
#
# All paths are relative to data_dir. Each record lists the paths that existed beforehand: "mesh" for the
# shared files, and "node-NAME" for each node. Deployments from release 0.5 and earlier have no records.
shopt -s dotglob nullglob

records=$NODE_DATA_DIR/.iapmesh-local
node_files=$(grep '^[^#]' "${BASH_SOURCE[0]%/*}/node-files.txt" | paste -sd '|')

mesh_paths() { printf '%s\n' admin.json bootstrap.key; }

node_paths() {
  node_data_paths ''
  printf '%s\n' "$NODE_NAME"{,.log,.tls.crt,.tls.key}
}

# node_data_paths SUBDIRECTORY lists the paths that match node-files.txt, each directory after its contents.
node_data_paths() {
  local LC_ALL=C path name
  for path in "$NODE_DIR/$1"*; do
    name=${path##*/}
    if [ -d "$path" ]; then
      name+=/
    elif [[ $name =~ ^\.(.+)-[0-9]+$ && $name != .merge-* ]]; then
      name=${BASH_REMATCH[1]} # the temporary file of an interrupted write
    fi

    [[ $1$name =~ ^($node_files)$ && $name != *$'\n'* ]] || continue
    if [ -d "$path" ]; then node_data_paths "$1$name"; fi
    printf '%s\n' "$NODE_NAME/$1${path##*/}"
  done
}

# record_existing RECORD LISTER saves which of the listed paths exist. When an apply is retried, the module's
# files exist too, so an existing record can only shrink.
record_existing() {
  local record=$records/$1 paths path
  if [ -e "$record" ]; then paths=$(cat "$record"); else paths=$("$2"); fi

  mkdir -p "$records"
  while IFS= read -r path; do
    if [ -n "$path" ] && [ -e "$NODE_DATA_DIR/$path" ]; then printf '%s\n' "$path"; fi
  done <<<"$paths" >"$record"
}

# existed RECORD PATH reports whether the path was there before the module.
existed() { [ -s "$records/$1" ] && grep -qxF -- "$2" "$records/$1"; }

# delete_created RECORD LISTER deletes the listed paths that belong to the module, except nonempty directories.
delete_created() {
  local path full
  "$2" | while IFS= read -r path; do
    full=$NODE_DATA_DIR/$path
    if existed "$1" "$path" || [[ -L $full || $full -ef $NODE_CERT_FILE || $full -ef $NODE_KEY_PEM ]]; then
      continue
    fi

    if [ -d "$full" ]; then rmdir --ignore-fail-on-non-empty "$full"; else rm -f "$full"; fi
  done
  rm -f "$records/$1"
}

# set_aside NAME moves away a user's file whose name the module needs, until put_back restores it.
set_aside() {
  [[ -e $NODE_DATA_DIR/$1 || -L $NODE_DATA_DIR/$1 ]] || return 0
  mkdir -p "$records"
  mv "$NODE_DATA_DIR/$1" "$records/saved-$1"
  say "warning: the module needs the name $1, so your file is in $records until you run destroy"
}

put_back() {
  if [[ -e $records/saved-$1 || -L $records/saved-$1 ]]; then mv "$records/saved-$1" "$NODE_DATA_DIR/$1"; fi
}

is_legacy_mesh() { [ ! -e "$records/mesh" ]; }

# is_legacy_node reports whether the node was started by a module version that kept no records.
is_legacy_node() {
  is_legacy_mesh || return 1
  if [ -n "$NODE_CERT_FILE" ]; then
    [[ -f $NODE_DIR.pid && -f $NODE_DIR.log && -f $NODE_DIR/node.json ]]
  else
    # A real node has a log file, unless creating the mesh failed. A mere copy of its certificate has none.
    [[ -f $NODE_DIR.log || ! -e $NODE_PROFILE ]] &&
      [[ $(openssl x509 -noout -subject -in "$NODE_DIR.tls.crt" 2>/dev/null) == *'iapmesh local' ]]
  fi
}
