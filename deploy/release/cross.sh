# The toolchains that cross-compile the client-only CLI on Debian. Sourced after deploy/lib.sh.
# shellcheck shell=bash disable=SC2154  # deploy/lib.sh sets $root.

ZIG=0.15.2

# use_cross_toolchain TARGET: installs the toolchain, and exports the variables that make cargo use it.
use_cross_toolchain() {
  case $1 in
    aarch64-apple-darwin) use_macos_toolchain "$1" 11.0 ;;
    x86_64-apple-darwin) use_macos_toolchain "$1" 10.14 ;;
    x86_64-pc-windows-gnu) use_windows_toolchain ;;
    *) die "cannot cross-compile the client for $1; see docs/internals/releasing.md for the targets" ;;
  esac
  [ -d "$(rustc --print target-libdir --target "$1")" ] || rustup target add "$1" >&2
}

use_windows_toolchain() {
  install_packages gcc-mingw-w64-x86-64-win32
  # The main thread gets the 8 MiB of stack that it has on Linux and macOS.
  export RUSTFLAGS="-C link-arg=-Wl,--stack,$((8 << 20))"
}

# use_macos_toolchain TARGET OLDEST_MACOS: Zig compiles ring's C code, and Rust's LLD links. pack_client.py's wheel tags
# repeat OLDEST_MACOS.
use_macos_toolchain() {
  local packages zig sdk=$CARGO_TARGET_DIR/macos-stubs name
  packages=$(cache_dir)/zig-$ZIG zig=$packages/ziglang/zig
  if [ ! -x "$zig" ]; then
    say "installing Zig $ZIG"
    python3 -m venv "$packages/python"
    "$packages/python/bin/pip" install --quiet --disable-pip-version-check --target "$packages" "ziglang==$ZIG"
  fi

  # Apple's SDK is licensed only for Apple's hardware. The linker needs just the names of the libraries and their symbols.
  mkdir -p "$sdk/usr/lib"
  # As on macOS, the other names are aliases. The libc crate links libiconv, which the client does not call.
  for name in System c m iconv; do ln -sf "$packages/ziglang/lib/libc/darwin/libSystem.tbd" "$sdk/usr/lib/lib$name.tbd"; done
  for name in CoreFoundation Security; do
    install -D -m 644 "$root/deploy/release/macos/$name.tbd" "$sdk/System/Library/Frameworks/$name.framework/$name.tbd"
  done

  export SDKROOT=$sdk MACOSX_DEPLOYMENT_TARGET=$2 RUSTFLAGS="-C linker=rust-lld"
  # Zig does not understand the target names in the cc crate's default flags.
  export CRATE_CC_NO_DEFAULTS=1 TARGET_CC="$zig cc" TARGET_CFLAGS="-O2 -target ${1%%-*}-macos.$2" TARGET_AR="$zig ar"
}
