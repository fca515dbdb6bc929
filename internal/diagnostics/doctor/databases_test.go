package doctor

import (
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

// After a minute, a node also reports an unusable database as a failing job.
func TestUnusableDatabaseCausesNoJobWarning(t *testing.T) {
	t.Parallel()
	const reason = "redis-mode=standalone needs a linearizable database"
	settings := schema.Settings{UnusableDatabases: map[string]string{"redis-1~one": "Redis database 1 refuses commands, because " + reason}}
	for failure, want := range map[string]int{reason: 0, "n2 has redis-mode=cluster": 1} {
		var e examination
		jobs := []schema.FailingJob{{Name: "redis_mode", Error: failure}}
		e.checkBackgroundJobs(schema.Node{}, schema.RepairState{Settings: settings, FailingJobs: jobs})
		if len(e.found) != want {
			t.Errorf("%s: got %v, want %d findings", failure, e.found, want)
		}
	}
}
