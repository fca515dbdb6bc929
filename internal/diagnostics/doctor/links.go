package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// maxLinkLag is the lag above which a link is reported even if nothing blocks it.
const maxLinkLag = time.Minute

// linkReport combines the reports of all nodes about one link.
type linkReport struct {
	bucket, peer string
	lag          time.Duration // of the slowest node
	behind       int
	unfinished   string // why some node does not have the link as active
	obstacles    []linkObstacle
}

// linkObstacle is an obstacle that some nodes share, with the reason that the first of them gives.
type linkObstacle struct {
	name, reason string
	nodes        []string
}

func (e *examination) collectLinks() (all []linkReport) {
	for _, n := range e.Nodes {
		for _, s := range e.Repairs[n.Name].Links {
			i := slices.IndexFunc(all, func(l linkReport) bool { return l.bucket == s.Bucket && l.peer == s.Peer })
			if i < 0 {
				i, all = len(all), append(all, linkReport{bucket: s.Bucket, peer: s.Peer})
			}
			all[i].addNode(n.Name, s)
		}
	}
	return all
}

func (l *linkReport) addNode(name string, s schema.LinkState) {
	l.lag, l.behind = max(l.lag, fromSeconds(s.Lag)), l.behind+s.Behind
	switch i := slices.IndexFunc(l.obstacles, func(o linkObstacle) bool { return o.name == s.Obstacle }); {
	case s.State != "active":
		l.unfinished = s.Reason
	case s.Obstacle == "", s.Obstacle == "starting": // a start that lasts shows as lag
	case i < 0:
		l.obstacles = append(l.obstacles, linkObstacle{s.Obstacle, s.Reason, []string{name}})
	default:
		l.obstacles[i].nodes = append(l.obstacles[i].nodes, name)
	}
}

// checkLinks reports what keeps this cluster's changes from other clusters. All findings are warnings, because no request
// waits for a link.
func (e *examination) checkLinks() {
	for _, l := range e.collectLinks() {
		subject, lag := fmt.Sprintf("the link of %s to %s", l.bucket, l.peer), FormatDuration(l.lag)
		switch {
		case l.unfinished != "":
			e.addf(Warn, Link, l.unfinished, "%s is inactive, and holds back the bucket's garbage collection", subject)
		case len(l.obstacles) > 0:
			for _, o := range l.obstacles {
				e.addf(Warn, Link, o.reason, "%s lags by %s, and is blocked on %s", subject, lag, strings.Join(o.nodes, ", "))
			}
		case l.lag <= maxLinkLag:
		case l.behind > 0:
			e.addf(Warn, Link, "wait, and watch starling link status", "%s lags by %s, and is catching up", subject, lag)
		default:
			e.addf(Warn, Link, "check the load of both clusters, and the bandwidth between them", "%s lags by %s", subject, lag)
		}
		if l.lag > maxReapDelay {
			e.addf(Warn, Link, fmt.Sprintf("watch the disk space; if %s will not return: %s",
				l.peer, shell.Command("starling link remove %s --force", l.bucket, l.peer)),
				"%s keeps the tombstones and expired values of the last %s until %s has them", l.bucket, lag, l.peer)
		}
	}
}

// summarizeLinks gives the lag of the links that checkLinks does not report.
func (e *examination) summarizeLinks() []string {
	healthy, lag := 0, time.Duration(0)
	for _, l := range e.collectLinks() {
		if l.unfinished == "" && len(l.obstacles) == 0 && l.lag <= maxLinkLag {
			healthy, lag = healthy+1, max(lag, l.lag)
		}
	}
	if healthy == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s with a lag of up to %.1f s", english.Plural(healthy, "link", ""), lag.Seconds())}
}
