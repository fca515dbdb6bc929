package node

import (
	"runtime/debug"
	"strings"
)

// Release is the release that this program is of, or becomes. Nodes of two neighbouring
// releases share a cluster.
const Release = "0.3"

// Version is the release, or the version of the module if the program was installed as one,
// and the commit that it was built from, as far as the build knows.
func Version() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return Release
	}
	return versionOf(info)
}

// revisionDigits is how many digits of a commit are shown.
const revisionDigits = 12

func versionOf(info *debug.BuildInfo) string {
	if v := info.Main.Version; v != "" && v != "(devel)" && !strings.HasPrefix(v, "v0.0.0-") { // no version was given
		return strings.TrimPrefix(v, "v")
	}
	for _, s := range info.Settings {
		if s.Key == "vcs.revision" {
			return Release + "+" + s.Value[:min(revisionDigits, len(s.Value))]
		}
	}
	return Release
}
