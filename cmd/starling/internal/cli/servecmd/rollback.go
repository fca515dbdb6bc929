package servecmd

import (
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

// reportNewSettings lists the settings that the previous release lacks. It reads the configuration file again, because that
// release would start with the file's current text.
func (c *ServeCmd) reportNewSettings() schema.Rollback {
	values, err := c.file.readCurrentValues()
	report := schema.Rollback{ConfigFile: c.file.path, IsConfigInvalid: err != nil}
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
