package schema

// Rollback is the state of a node that the previous release would refuse or misunderstand. Links, quotas and backups have reports
// of their own.
type Rollback struct {
	// Settings lists the node's settings that the previous release lacks.
	Settings []NewSetting `json:"settings,omitempty"`
	// ConfigFile is the path of the configuration file, if the node has one.
	ConfigFile string `json:"config_file,omitempty"`
	// IsConfigInvalid means that the file has become unreadable or invalid since the node started.
	IsConfigInvalid bool `json:"config_invalid,omitempty"`
	// IsStandby means that the node has not finished a promotion.
	IsStandby bool `json:"standby,omitempty"`
	// IsRestoring means that a restore is running, or was interrupted less than a day ago.
	IsRestoring bool `json:"restoring,omitempty"`
	// IsMigrating means that some bucket has become linearizable, and its data is still being migrated.
	IsMigrating bool `json:"migrating,omitempty"`
	// WasLinked means that some bucket has or had a link.
	WasLinked bool `json:"was_linked,omitempty"`
	// ExportsTraces means that the node sends traces to OpenTelemetry.
	ExportsTraces bool `json:"exports_traces,omitempty"`
}

// NewSetting is one use of a setting that the previous release lacks.
type NewSetting struct {
	Name   string `json:"name"`
	Source string `json:"source"` // "flag", "variable" or "file"
	// Value is set if the previous release has the setting, but refuses this element of it.
	Value string `json:"value,omitempty"`
}

// Values of [NewSetting.Source].
const (
	SourceFlag     = "flag"
	SourceVariable = "variable"
	SourceFile     = "file"
)
