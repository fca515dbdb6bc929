package doctor

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/api/schema"
)

// AwaitsUpgrade reports whether a node is up and runs release 0.8.
func AwaitsUpgrade(n schema.Node) bool { return n.Alive && n.Release == release.V08.String() }

// ExamineAccessUpgrade reports the clients that the upgrade from release 0.8 would lock out. policy is the one that upgraded nodes
// will apply, or empty if that is unknown. onAllInterfaces names the nodes whose client port listens on more than it advertises.
func ExamineAccessUpgrade(c schema.Cluster, policy access.Policy, onAllInterfaces []string) []Finding {
	const remedy = "give them tokens and HTTPS and run starling access close, or run starling access open to serve everyone"
	if policy == access.Closed || !slices.ContainsFunc(c.Nodes, AwaitsUpgrade) {
		return nil
	}
	if policy == access.Open {
		return []Finding{{
			Text:   "the cluster was opened, so 0.9 serves every machine without a token, also on the Redis port",
			Remedy: "before the upgrade, add the DNS names that browsers use to allowed-hosts",
		}}
	}
	exposed := listExposed(c.Nodes, onAllInterfaces)
	if len(exposed) == 0 {
		return []Finding{{
			Text:   "the nodes listen only on loopback, so 0.9 locks out only clients that come through a proxy",
			Remedy: "if there are any, " + remedy,
		}}
	}
	f := Finding{Level: Warn, Row: BeforeUpgrade, Remedy: "before the upgrade, " + remedy, Text: fmt.Sprintf(
		"other machines can reach %s without a token, and 0.9 refuses such clients", strings.Join(exposed, " "))}
	if policy == "" {
		f.Remedy += "; if you have opened the cluster already, give this command --secret-file, so that it can check that"
	}
	return []Finding{f}
}

// changedFeatures lists the features that behave differently in 0.9, each with the sample in the metrics of 0.8 that shows its use.
var changedFeatures = []struct {
	sample       *regexp.Regexp
	text, remedy string
}{
	{
		regexp.MustCompile(`(?m)^starling_http_requests_total\{code="412",method="(PUT|DELETE)",route="/kv/"\} [1-9]`),
		"clients send conditional writes, and 0.9 refuses an ETag without a context unless the bucket is linearizable",
		"turn homes on in each bucket that has locks or compare-and-swap, and see CHANGELOG.md",
	},
	{
		regexp.MustCompile(`(?m)^starling_http_requests_total\{code="20.",method="POST",route="/tokens/derive"\} [1-9]`),
		"clients derive tokens, and in 0.9 a prefix that ends in a letter or digit covers only one key",
		"end each prefix with a separator such as /, and see CHANGELOG.md if the tokens have no_overrides",
	},
	{
		regexp.MustCompile(`(?m)^starling_traces_exported_total [1-9]`),
		"nodes export traces, which in 0.9 name no keys by default",
		"to keep the keys, set trace-export-keys to on",
	},
}

// NoteChangedFeatures mentions the features in use that the upgrade from release 0.8 changes, given each node's page of metrics.
// It does not warn, because the metrics do not show whether the change affects the clients.
func NoteChangedFeatures(metrics []string) (found []Finding) {
	for _, f := range changedFeatures {
		if slices.ContainsFunc(metrics, f.sample.MatchString) {
			found = append(found, Finding{Text: "note that " + f.text, Remedy: f.remedy})
		}
	}
	return found
}

// listExposed returns the names of the nodes whose HTTP ports other machines may be able to reach.
func listExposed(nodes []schema.Node, onAllInterfaces []string) (names []string) {
	for _, n := range nodes {
		if isExternal(n.ClientAddr) || isExternal(n.AdminAddr) || slices.Contains(onAllInterfaces, n.Name) {
			names = append(names, n.Name)
		}
	}
	return names
}

// isExternal reports whether other machines may be able to reach an address. It assumes so for a host name.
func isExternal(address string) bool {
	at, err := netip.ParseAddrPort(address)
	return address != "" && !strings.HasPrefix(address, "localhost:") && (err != nil || !at.Addr().IsLoopback())
}
