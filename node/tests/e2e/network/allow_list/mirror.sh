#!/bin/sh
# Creates the directory `mirror`, with a package named hello for pip, npm and apt, and a git repository.
# Argument: the URL of that directory.
set -eu
mkdir -p mirror/simple/hello mirror/npm mirror/apt

mkdir hello-1.0.dist-info
echo 'print("hello from pip")' >hello.py
printf 'Metadata-Version: 2.1\nName: hello\nVersion: 1.0\n' >hello-1.0.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >hello-1.0.dist-info/WHEEL
touch hello-1.0.dist-info/RECORD
python3 -m zipfile -c mirror/simple/hello/hello-1.0-py3-none-any.whl hello.py hello-1.0.dist-info

mkdir package
echo 'console.log("hello from npm")' >package/index.js
echo '{"name": "hello", "version": "1.0.0"}' >package/package.json
tar -czf mirror/npm/hello.tgz package
cat >mirror/npm/hello <<END
{"name": "hello", "dist-tags": {"latest": "1.0.0"},
 "versions": {"1.0.0": {"name": "hello", "version": "1.0.0", "dist": {"tarball": "$1/npm/hello.tgz"}}}}
END

mkdir -p deb/DEBIAN deb/opt
chmod 755 deb/DEBIAN
echo 'hello from apt' >deb/opt/hello
printf 'Package: hello\nVersion: 1.0\nArchitecture: all\nMaintainer: A <a@example.org>\nDescription: A test\n' >deb/DEBIAN/control
dpkg-deb -Zgzip --build deb mirror/apt/hello.deb
{
  cat deb/DEBIAN/control
  echo "Filename: ./hello.deb"
  echo "Size: $(wc -c <mirror/apt/hello.deb)"
  echo "SHA256: $(sha256sum <mirror/apt/hello.deb | cut -d ' ' -f 1)"
} >mirror/apt/Packages

git init --quiet repository
echo 'hello from git' >repository/hello
git -C repository add hello
git -C repository -c user.name=A -c user.email=a@example.org commit --quiet --message hello
git clone --quiet --bare repository mirror/hello.git
git -C mirror/hello.git update-server-info
