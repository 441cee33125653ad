// Generates the precompiled seccomp filters of gVisor's kernel and gofer, in the copy of gVisor's source that the
// argument names. deploy/gvisor.sh runs it.
//
// Upstream's Bazel build generates the same two files, but the Go module contains only empty ones. Without them,
// gVisor compiles its filters whenever a sandbox starts or is restored. The rules and the compiler are gVisor's own.
package main

import (
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"gvisor.dev/gvisor/pkg/seccomp/precompiledseccomp"
	kernel "gvisor.dev/gvisor/runsc/boot/filter/config"
	gofer "gvisor.dev/gvisor/runsc/gofer/fs/filter/config"
)

// Atoll uses no configuration whose name contains one of these. Their filters would only enlarge the binaries.
var unused = []string{`Platform="kvm`, `Platform="ptrace`, `Platform="slimvm`, "Proxy=true", "CgoEnabled=true"}

const template = `// Code generated from gVisor's seccomp rules. DO NOT EDIT.

package filter

import "gvisor.dev/gvisor/pkg/seccomp/precompiledseccomp"

const PrecompilationDisabledAtBuildTime = false

func GetPrecompiled(name string) (precompiledseccomp.Program, bool) {
	switch name {
%s	}
	return precompiledseccomp.Program{}, false
}

func ListPrecompiled() []string {
	return %#v
}
`

func generate(dir string, compile func() ([]precompiledseccomp.Program, error)) error {
	programs, err := compile()
	if err != nil {
		return err
	}
	var cases strings.Builder
	var names []string
	for _, program := range programs {
		if !slices.ContainsFunc(unused, func(option string) bool { return strings.Contains(program.Name, option) }) {
			cases.WriteString(program.SwitchCase("precompiledseccomp"))
			names = append(names, program.Name)
		}
	}
	slices.Sort(names)
	source := fmt.Appendf(nil, template, cases.String(), names)
	return os.WriteFile(filepath.Join(dir, "filter_precompiled.go"), source, 0o644)
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: gvisor-seccomp GVISOR_SOURCE_DIR")
	}
	if err := generate(filepath.Join(os.Args[1], "runsc/boot/filter"), kernel.PrecompiledPrograms); err != nil {
		log.Fatalf("cannot precompile the kernel's seccomp filters: %v", err)
	}
	if err := generate(filepath.Join(os.Args[1], "runsc/gofer/fs/filter"), gofer.PrecompiledPrograms); err != nil {
		log.Fatalf("cannot precompile the gofer's seccomp filters: %v", err)
	}
}
