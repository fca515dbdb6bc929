package resp

import (
	"context"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// outdated is an owner of the previous release, to which programs are unknown commands.
type outdated struct{}

func (outdated) ProgramsPerKey() int { return 16 }

func (outdated) Run(context.Context, coordinator.Program) ([]byte, error) {
	return done{answer: said(failf("unknown command"))}.closed(0), nil
}

func TestCopierOfThePreviousRelease(t *testing.T) {
	_, err := Copier{outdated{}}.Copy(t.Context(), kv.Key{Bucket: "a", Name: "k"}, kv.Key{Bucket: "b", Name: "k"}, false)
	if err == nil || !strings.Contains(err.Error(), "upgrade all members") {
		t.Error(err)
	}
}
