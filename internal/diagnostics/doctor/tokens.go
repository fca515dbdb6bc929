package doctor

import (
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// checkTokens reports the access tokens in use that expire soon. One node's report suffices, because the others may not have
// learned of the use yet.
func (e *examination) checkTokens() {
	tokens := make(map[string]schema.ExpiringToken)
	for _, report := range e.Repairs {
		for _, t := range report.ExpiringTokens {
			tokens[t.Name] = t
		}
	}
	for _, name := range slices.Sorted(maps.Keys(tokens)) {
		t, subject := tokens[name], "the access token "+name
		remedy := "give its clients a new one from starling token create, then run " + shell.Command("starling token revoke %s", name)
		if t.Label != "" {
			subject += " (" + t.Label + ")"
		}
		if left := t.Until.Sub(e.now); left > 0 {
			e.addf(Warn, TokenExpires, remedy, "%s is in use and expires in %s",
				subject, FormatDuration(left))
		} else {
			e.addf(Warn, TokenExpires, remedy, "%s expired %s ago while in use",
				subject, FormatDuration(-left))
		}
	}
}
