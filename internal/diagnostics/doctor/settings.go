package doctor

import (
	"maps"
	"slices"
	"strings"
	"unicode"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

// checkConfiguration reports nodes whose settings, zones or releases do not fit together.
func (e *examination) checkConfiguration() {
	e.checkSharedSettings()
	for _, name := range slices.Sorted(maps.Keys(e.Repairs)) {
		report := e.Repairs[name].Settings
		for _, reason := range report.Refusals {
			e.addf(Fail, SettingsDiffer, "give all nodes the same settings", "%s refuses some requests (%s)", name, reason)
		}
		for _, s := range report.Ignored {
			e.addf(Warn, SettingIgnored, setting.Find(s.Name).SuggestRemedy(name, s.Configured),
				"%s ignores its setting %s, which is %s in its configuration, but %s in the cluster",
				name, s.Name, setting.FormatValue(s.Configured), setting.FormatValue(s.Actual))
		}
	}
	e.checkDatabases()
	e.checkZones()
	e.checkZoneSpelling()
	e.checkUpgrade()
}

// checkDatabases mentions each unusable Redis database once. It does not warn, because the bucket may be meant for HTTP clients.
func (e *examination) checkDatabases() {
	var problems []string
	for _, report := range e.Repairs {
		problems = slices.AppendSeq(problems, maps.Values(report.Settings.UnusableDatabases))
	}
	slices.Sort(problems)
	for _, problem := range slices.Compact(problems) {
		text, remedy, _ := strings.Cut(problem, ": ")
		e.addf(OK, "", remedy, "note that %s", text)
	}
}

// repeatsDatabaseProblem reports whether a job fails only because of a database that checkDatabases mentions.
func repeatsDatabaseProblem(job schema.FailingJob, settings schema.Settings) bool {
	for _, problem := range settings.UnusableDatabases {
		if job.Name == "redis_mode" && strings.HasSuffix(problem, job.Error) {
			return true
		}
	}
	return false
}

// checkSharedSettings reports each shared setting on which nodes disagree, unless the setting that supplies its default
// differs too.
func (e *examination) checkSharedSettings() {
	for _, d := range setting.All {
		nodes := e.groupBySetting(d.Name)
		if d.Scope != setting.Shared || len(nodes) < 2 || len(e.groupBySetting(d.DefaultsTo)) > 1 {
			continue
		}
		row := Row("other-" + d.Name) // a setting may have a row of its own
		if !slices.Contains(Rows, row) {
			row = SettingsDiffer
		}
		e.addf(Warn, row, "give all nodes the same "+d.Name, "%s, because %s is %s", d.Risk, d.Name, describeGroups(nodes))
	}
}

// groupBySetting returns the names of the nodes that report a setting, by its value.
func (e *examination) groupBySetting(name string) map[string][]string {
	nodes := make(map[string][]string)
	for _, node := range slices.Sorted(maps.Keys(e.Repairs)) {
		if value, ok := setting.Values(e.Repairs[node].Settings.Shared).Lookup(name); ok {
			nodes[value] = append(nodes[value], node)
		}
	}
	return nodes
}

// describeGroups returns a text such as "1 on n2 and 3 on n1, n3".
func describeGroups(nodes map[string][]string) string {
	parts := make([]string, 0, len(nodes))
	for _, value := range slices.Sorted(maps.Keys(nodes)) {
		parts = append(parts, setting.FormatValue(value)+" on "+strings.Join(nodes[value], ", "))
	}
	return strings.Join(parts, " and ")
}

// checkZones reports members without a zone in a cluster that uses zones. They count as a zone of their own, so they share
// keys with the other nodes of their real zone.
func (e *examination) checkZones() {
	if !slices.ContainsFunc(e.Nodes, func(n schema.Node) bool { return storesData(n) && n.Zone != "" }) {
		return
	}
	for _, n := range e.Nodes {
		if storesData(n) && n.Zone == "" {
			e.addf(Warn, ZoneMissing, shell.Command("starling cluster set %s --zone=NAME", n.Name),
				"%s has no zone although other members do, so one zone may hold most replicas of a key", n.Name)
		}
	}
}

func storesData(n schema.Node) bool { return n.Member && !n.Gone && n.Weight > 0 }

// checkZoneSpelling reports zone names that probably mean the same zone.
func (e *examination) checkZoneSpelling() {
	zones := make(map[string]map[string][]string) // node names by normalized zone and by its spelling
	for _, n := range e.Nodes {
		if zone := normalizeZone(n.Zone); storesData(n) {
			if zones[zone] == nil {
				zones[zone] = make(map[string][]string)
			}
			zones[zone][n.Zone] = append(zones[zone][n.Zone], n.Name)
		}
	}
	for _, zone := range slices.Sorted(maps.Keys(zones)) {
		if len(zones[zone]) > 1 {
			e.addf(Warn, ZoneMissing, "choose one spelling with starling cluster set NODE --zone=NAME",
				"similar names count as different zones, so one zone may hold most replicas of a key (%s)", describeGroups(zones[zone]))
		}
	}
}

// normalizeZone removes case, spaces and punctuation. It keeps numbers apart, because rack-1-11 is not rack-11-1.
func normalizeZone(name string) string {
	var out []rune
	for _, field := range strings.FieldsFunc(strings.ToLower(name), func(r rune) bool { return !unicode.In(r, unicode.L, unicode.N) }) {
		word := []rune(field)
		if len(out) > 0 && unicode.IsDigit(out[len(out)-1]) && unicode.IsDigit(word[0]) {
			out = append(out, '-')
		}
		out = append(out, word...)
	}
	return string(out)
}

// checkUpgrade reports nodes of different releases. A member that is down counts too, because it holds back new features.
func (e *examination) checkUpgrade() {
	nodes := make(map[string][]string)
	for _, n := range e.Nodes {
		if n.Release != "" && !n.Gone {
			nodes[n.Release] = append(nodes[n.Release], n.Name)
		}
	}
	if len(nodes) > 1 {
		e.addf(Warn, MixedReleases, "run the same release on all nodes",
			"an upgrade is unfinished, so new features are off (the release is %s)", describeGroups(nodes))
	}
}
