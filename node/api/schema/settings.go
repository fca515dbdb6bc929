package schema

// Settings describes how a node's configuration fits the cluster.
type Settings struct {
	// Shared holds the settings on which all nodes must agree, by name. It has the Redis settings only if the node has a Redis port.
	Shared map[string]string `json:"shared,omitempty"`
	// Refusals lists the disagreements because of which the node refuses some requests.
	Refusals []string `json:"refusals,omitempty"`
	// Ignored lists the settings that were edited without effect.
	Ignored []IgnoredSetting `json:"ignored,omitempty"`
	// UnusableDatabases maps the bucket of each Redis database that refuses commands to the reason and the remedy.
	UnusableDatabases map[string]string `json:"unusable_databases,omitempty"`
}

// IgnoredSetting is a setting that applies only when a cluster is created or a node joins it, and that was edited later.
type IgnoredSetting struct {
	Name       string `json:"name"`
	Configured string `json:"configured"` // value in the node's configuration
	Actual     string `json:"actual"`     // value that the cluster uses
}
