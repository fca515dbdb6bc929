package backupcmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

func TestWindowInMinutes(t *testing.T) {
	for _, c := range []struct {
		window, answer       string
		mayAsk, warns, stops bool
	}{
		{window: "6m", warns: true},
		{window: "6m", mayAsk: true, warns: true, stops: true},
		{window: "6m", answer: "y\n", mayAsk: true, warns: true},
		{window: "6m0s", mayAsk: true},
		{window: "1h30m", mayAsk: true},
	} {
		var out strings.Builder
		cmd := backupPruneCmd{retentionFlags: retentionFlags{Window: &c.window}}
		err := cmd.confirmMinutes(&base.Env{Stdin: strings.NewReader(c.answer), Stderr: &out, IsTerminal: true}, c.mayAsk)
		if (err != nil) != c.stops || strings.Contains(out.String(), "means 6 minutes") != c.warns {
			t.Errorf("%+v: %v, %s", c, err, &out)
		}
	}
}
