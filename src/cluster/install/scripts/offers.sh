#!/bin/sh
# Runs on the owner's computer. Prints `none` if it is certain that ssh offers none of the public keys in the first
# argument. The second one is the output of `ssh -G`.
keys=$1 config=$2
option() { printf '%s\n' "$config" | sed -n "s/^$1 //p" | grep -vx none; }

# The keys of a certificate, of a token, of another agent and of a file with a variable in its name are not known here.
case $keys in *cert-authority*) exit ;; esac
case $(option identityfile) in *%* | *\$*) exit ;; esac
[ -z "$(option pkcs11provider; option identityagent)" ] || exit 0

# ssh takes the home directory from the user's record, and not from `HOME`. So does a shell for `~NAME`.
home=$(bash -c 'eval "echo ~$(printf %q "$0")"' "$(id -un)")
offered=$(
    [ "$(option identitiesonly)" = yes ] || ssh-add -l
    option identityfile | while IFS= read -r file; do
        # The shell of macOS needs the first parenthesis here.
        case $file in (\~/*) file=$home${file#?} ;; esac
        [ ! -e "$file" ] || ssh-keygen -l -f "$file" || echo unknown
        [ ! -e "$file.pub" ] || ssh-keygen -l -f "$file.pub"
    done
)
case $offered in *unknown*) exit ;; esac

wanted=$(printf '%s\n' "$keys" | ssh-keygen -l -f - | cut -d ' ' -f 2)
printf '%s\n' "$offered" | grep -qF -e "$wanted" || echo none
