package node

import (
	"runtime/debug"
	"testing"

	"github.com/starling-kv/starling/internal/release"
)

func TestVersion(t *testing.T) {
	build := func(version string, settings ...debug.BuildSetting) *debug.BuildInfo {
		return &debug.BuildInfo{Main: debug.Module{Version: version}, Settings: settings}
	}
	revision := debug.BuildSetting{Key: "vcs.revision", Value: "0123456789abcdef0123"}
	for want, info := range map[string]*debug.BuildInfo{
		"1.2.3":                   build("v1.2.3", revision),
		Release + "+0123456789ab": build("(devel)", revision),
		Release:                   build("v0.0.0-20260102030405-0123456789ab"),
	} {
		if got := versionOf(info); got != want {
			t.Errorf("%+v: %s, want %s", info, got, want)
		}
	}
}

func TestHandshakeStatesTheRelease(t *testing.T) {
	if got := release.Current.String(); got != Release {
		t.Errorf("release %s calls itself %s in the handshake", Release, got)
	}
}
