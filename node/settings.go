package node

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/internal/health"
)

// listSharedSettings returns the settings on which nodes must agree. Defaults are filled in, so that spelling one out is not a
// disagreement. Nodes of different releases compare these texts, so their format must not change.
func (c Config) listSharedSettings() setting.Values {
	r, w := cmp.Or(c.Defaults.R, coordinator.Quorum), cmp.Or(c.Defaults.W, coordinator.Quorum)
	values := setting.Values{
		"default-n": strconv.Itoa(c.Defaults.N), "default-r": r.String(), "default-w": w.String(), "durability": formatDurability(c.Async),
		"max-value": strconv.Itoa(c.MaxValue), "reap-after": c.Repairs.Reap.After.String(),
	}
	if s := c.Redis; s.Listen != "" {
		isAsync := s.Durability == coordinator.DurabilityAsync || (c.Async && s.Durability != coordinator.DurabilitySync)
		maps.Copy(values, setting.Values{
			"redis-mode": string(s.Mode), "redis-buckets": strings.Join(s.ListNamedBuckets(), ","), "redis-sentinel-name": s.SentinelName,
			"redis-durability": formatDurability(isAsync),
			// Release 0.8 has this setting. It refuses a database without homes if most nodes report another value, or none.
			"redis-n": strconv.Itoa(c.Defaults.N),
		})
	}
	return values
}

func formatDurability(isAsync bool) string {
	if isAsync {
		return "async"
	}
	return "sync"
}

// listFixedSettings returns the fixed settings whose actual values the cluster keeps.
func (c Config) listFixedSettings() setting.Values {
	values := setting.Values{"zone": c.Zone, "weight": strconv.Itoa(int(c.Weight)), "partitions": strconv.Itoa(c.Partitions), "access": "open"}
	if c.Closed {
		values["access"] = "closed"
	}
	return values
}

// readActualSettings returns the cluster's values of the fixed settings, or nil unless this node is an admitted member.
func (n *Node) readActualSettings() setting.Values {
	layout := n.PendingLayouts().PendingView().Newest()
	if layout == nil || !n.IsAdmitted() {
		return nil
	}
	self, isMember := layout.Member(n.ID())
	if !isMember {
		return nil
	}
	actual := Config{Zone: self.Zone, Weight: self.Weight, Partitions: layout.Partitions(), Closed: n.AccessTable().AuthRequired()}
	values := actual.listFixedSettings()
	if n.cfg.Partitions == DefaultPartitions { // operators may remove the setting once the cluster exists
		delete(values, "partitions")
	}
	return values
}

const fixedSettingsInterval = time.Second

// watchFixedSettings reports the edits of fixed settings that have no effect, until the node closes.
func (n *Node) watchFixedSettings(ctx context.Context) {
	configured, applied := n.cfg.listFixedSettings(), Config{Weight: 1, Partitions: DefaultPartitions}.listFixedSettings()
	if stored, err := n.Store().GetMeta(core.MetadataApplied); err == nil {
		_ = json.Unmarshal(stored, &applied) // without a stored entry, every value other than the default counts as an edit
	}
	var logged []string
	for wait := time.Duration(0); deadline.Sleep(ctx, wait) == nil; wait = fixedSettingsInterval {
		actual := n.readActualSettings()
		names, next := setting.FindIgnored(configured, actual, applied)
		// The next round repeats a failed write.
		//nolint:contextcheck // a write of metadata always finishes
		if !maps.Equal(next, applied) && n.storeIfChanged(core.MetadataApplied, health.EncodeSettings(next)) == nil {
			applied = next
		}
		ignored := make([]schema.IgnoredSetting, len(names))
		for i, name := range names {
			ignored[i] = schema.IgnoredSetting{Name: name, Configured: configured[name], Actual: actual[name]}
			if !slices.Contains(logged, name) {
				n.log.Warn("ignoring the setting "+name+": "+setting.Find(name).SuggestRemedy(n.cfg.Name, configured[name]),
					zap.String("configured", configured[name]), zap.String("actual", actual[name]), doctor.SettingIgnored.Field())
			}
		}
		n.ignoredSettings.Store(&ignored)
		logged = names
	}
}

// reportSettings returns the part of /repairs from which the doctor finds mistakes in the configuration.
func (n *Node) reportSettings() schema.Settings {
	report := n.agreement.ReportSettings()
	report.UnusableDatabases = n.cfg.Redis.ListUnusableDatabases(n.Buckets())
	if ignored := n.ignoredSettings.Load(); ignored != nil {
		report.Ignored = *ignored
	}
	return report
}
