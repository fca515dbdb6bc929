package servecmd

import (
	"net"
	"strings"

	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

// reportNewSettings lists the settings that the previous release lacks. It reads the configuration file again, because that
// release would start with the file's current text.
func (c *ServeCmd) reportNewSettings() schema.Rollback {
	values, err := c.file.readCurrentValues()
	report := schema.Rollback{ConfigFile: c.file.path, IsConfigInvalid: err != nil, Settings: c.findSentinelMappings(values)}
	for _, d := range setting.All {
		if !d.IsNew() {
			continue
		}
		if source := c.overrides[d.Name]; source != "" {
			report.Settings = append(report.Settings, schema.NewSetting{Name: d.Name, Source: source})
		}
		if _, given := values[d.Name]; given { // an unknown key is refused even if a flag overrides it
			report.Settings = append(report.Settings, schema.NewSetting{Name: d.Name, Source: schema.SourceFile})
		}
	}
	return report
}

// findSentinelMappings returns the elements of advertise-ports that map the Sentinel port. Release 0.5 does not listen on that
// port, and so refuses them.
func (c *ServeCmd) findSentinelMappings(file map[string]any) (found []schema.NewSetting) {
	const name = "advertise-ports"
	mappings, source := c.AdvertisePorts, c.overrides[name]
	if source == "" {
		text, _ := toFlagValue(c.file.path, name, file[name]) // empty if the key is missing
		mappings, source = strings.Split(text, ","), schema.SourceFile
	}
	_, port, err := net.SplitHostPort(c.RedisSentinel)
	for _, m := range mappings {
		if err == nil && strings.HasSuffix(m, ":"+port) {
			found = append(found, schema.NewSetting{Name: name, Source: source, Value: m})
		}
	}
	return found
}
