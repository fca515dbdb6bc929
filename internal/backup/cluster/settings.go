package cluster

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// settingsInterval can be long, because a change of settings needs a restart of all nodes.
	settingsInterval = 30 * time.Second
	// settingsTimeout limits how long a frozen node delays a restore point.
	settingsTimeout = 2 * time.Second
)

// FetchSettings returns the shared settings of most nodes. If none responds, it returns its previous result, because the data
// matters more than the settings. Calls must not overlap.
func (s *Client) FetchSettings(ctx context.Context) setting.Values {
	if time.Since(s.settingsFetched) < settingsInterval {
		return s.settings
	}
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()
	reports, _ := FetchFromMembers[schema.RepairState](ctx, s, s.ReachableMembers(), "/repairs")
	var all []setting.Values
	for _, r := range reports {
		if r.Settings.Shared != nil {
			all = append(all, r.Settings.Shared)
		}
	}
	if len(reports) > 0 {
		s.settings, s.settingsFetched = setting.FindMostCommon(all), time.Now()
	}
	return s.settings
}
