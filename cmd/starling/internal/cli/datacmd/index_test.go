package datacmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

func TestUniqueIndexRefusesNoWait(t *testing.T) {
	err := (&indexCreateCmd{Unique: true, NoWait: true}).Run(t.Context(), new(base.Env))
	if err == nil || !strings.Contains(err.Error(), "omit --no-wait") {
		t.Errorf("got %v", err)
	}
}

func TestListShowsUnverifiedIndex(t *testing.T) {
	unique := client.Index{Name: "email", Unique: true}
	for status, isUnverified := range map[client.IndexStatus]bool{
		{Index: unique, Progress: 0.5}:            false,
		{Index: unique, Progress: 1}:              true,
		{Index: unique, Progress: 1, Ready: true}: false,
	} {
		var out strings.Builder
		err := base.OutputFlags{}.Print(&out, nil, func(p *base.Page) { printIndexes(p, []client.IndexStatus{status}) })
		if err != nil || strings.Contains(out.String(), "repeat its starling index create") != isUnverified {
			t.Errorf("%+v: got %v:\n%s", status, err, &out)
		}
	}
}
