// Replaces gVisor's stubfilter_precompiled.go in a build for arm64. deploy/gvisor.sh copies it into the source.
//
// The Go module contains that file only as it is generated for amd64, and with it every sandbox on arm64 panics.
// This version compiles the same three filters from gVisor's own rules when a sandbox starts.
package systrap

import (
	"fmt"
	"sync"

	"gvisor.dev/gvisor/pkg/seccomp/precompiledseccomp"
	"gvisor.dev/gvisor/pkg/sentry/platform/systrap/stubfilter"
)

var stubFilters = sync.OnceValues(stubfilter.PrecompiledPrograms)

// GetPrecompiled returns the filter with this name.
func GetPrecompiled(name string) (precompiledseccomp.Program, bool) {
	programs, err := stubFilters()
	if err != nil {
		panic(fmt.Sprintf("cannot compile the seccomp filters of the stub processes: %v", err))
	}
	for _, program := range programs {
		if program.Name == name {
			return program, true
		}
	}
	return precompiledseccomp.Program{}, false
}
