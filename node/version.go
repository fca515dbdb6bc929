package node

import (
	"runtime/debug"
	"strings"
)

// Release is the release that this source tree belongs to or will become. Nodes of two consecutive releases
// can run in one cluster.
const Release = "0.9"

// Version returns the module version if the program was installed from a tagged module. Otherwise it returns
// [Release], followed by the commit if the build recorded one.
func Version() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return Release
	}
	return versionOf(info)
}

// revisionDigits is the number of digits of the commit hash that Version shows.
const revisionDigits = 12

func versionOf(info *debug.BuildInfo) string {
	// "(devel)" and "v0.0.0-..." mean that the module has no version tag
	if v := info.Main.Version; v != "" && v != "(devel)" && !strings.HasPrefix(v, "v0.0.0-") {
		return strings.TrimPrefix(v, "v")
	}
	for _, s := range info.Settings {
		if s.Key == "vcs.revision" {
			return Release + "+" + s.Value[:min(revisionDigits, len(s.Value))]
		}
	}
	return Release
}
