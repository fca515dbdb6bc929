package backupcmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
)

func TestExplainLinkedRewind(t *testing.T) {
	for want, saved := range map[string]backup.Peer{
		"was in sync":               {Bucket: "carts", Name: "east", IncomingLag: backup.UsualLag},
		"up to 1m20s before":        {Bucket: "carts", Name: "east", IncomingLag: 80},
		"was down":                  {Bucket: "carts", Name: "east"},
		"does not record this link": {Bucket: "carts", Name: "north", IncomingLag: backup.UsualLag},
	} {
		got := explainLinkedRewind(backup.Peer{Bucket: "carts", Name: "east"}, []backup.Peer{saved})
		if !strings.Contains(got, want) || !strings.Contains(got, "linked to east") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
