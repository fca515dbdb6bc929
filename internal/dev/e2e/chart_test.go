//go:build e2e

package e2e

import (
	"bytes"
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"testing"

	apps "k8s.io/api/apps/v1"
	batch "k8s.io/api/batch/v1"
	core "k8s.io/api/core/v1"
	policy "k8s.io/api/policy/v1"
	"sigs.k8s.io/yaml"
)

const chartDir = root + "/deploy/chart"

// objects holds the Kubernetes objects that the chart renders.
type objects struct {
	nodes    apps.StatefulSet
	budget   policy.PodDisruptionBudget
	settings core.ConfigMap
	services []core.Service
	hooks    []batch.Job
	backup   *batch.CronJob   // nil if backups are off
	follower *apps.Deployment // nil without backup.follow
	monitor  *serviceMonitor  // nil if the ServiceMonitor is off
}

// serviceMonitor holds the fields of the Prometheus Operator's ServiceMonitor that the chart uses.
//
//nolint:tagliatelle // Kubernetes defines these names
type serviceMonitor struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Metadata   struct {
		Name   string            `json:"name"`
		Labels map[string]string `json:"labels"`
	} `json:"metadata"`
	Spec struct {
		Selector struct {
			MatchLabels map[string]string `json:"matchLabels"`
		} `json:"selector"`
		Endpoints []scrapeEndpoint `json:"endpoints"`
	} `json:"spec"`
}

//nolint:tagliatelle // the Prometheus Operator defines these names
type scrapeEndpoint struct {
	Port          string `json:"port"`
	Path          string `json:"path"`
	Scheme        string `json:"scheme"`
	Interval      string `json:"interval"`
	Authorization struct {
		Credentials core.SecretKeySelector `json:"credentials"`
	} `json:"authorization"`
	TLSConfig struct {
		CA struct {
			Secret core.SecretKeySelector `json:"secret"`
		} `json:"ca"`
		ServerName string `json:"serverName"`
	} `json:"tlsConfig"`
	Relabelings []struct {
		Action      string `json:"action"`
		TargetLabel string `json:"targetLabel"`
		Replacement string `json:"replacement"`
	} `json:"relabelings"`
}

// These arguments of helm turn on the chart's optional parts.
const (
	backupToVolume = "--set=backup.enabled=true,backup.repository=/backup/shop,backup.claimName=backups"
	backupToS3     = "--set=backup.enabled=true,backup.repository=s3://backups/shop,backup.credentialsSecretName=s3"
	withMonitor    = "--set=serviceMonitor.enabled=true,serviceMonitor.secretName=metrics"
)

// selects reports whether an object with the given labels matches a label selector.
func selects(selector, labels map[string]string) bool {
	for label, value := range selector {
		if labels[label] != value {
			return false
		}
	}
	return true
}

// render runs helm template with the given arguments, and decodes the objects. An unknown field fails the
// test.
func render(t *testing.T, args ...string) (o objects) {
	t.Helper()
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("helm is missing")
	}
	out, err := exec.CommandContext(t.Context(), "helm", append([]string{"template", "shop", chartDir}, args...)...).CombinedOutput()
	if err != nil {
		t.Fatalf("helm template: %v: %s", err, out)
	}
	for text := range bytes.SplitSeq(out, []byte("\n---\n")) {
		var kind struct{ Kind string }
		if err := yaml.Unmarshal(text, &kind); err != nil {
			t.Fatal(err)
		}
		var into any
		switch kind.Kind {
		case "StatefulSet":
			into = &o.nodes
		case "PodDisruptionBudget":
			into = &o.budget
		case "ConfigMap":
			into = &o.settings
		case "Deployment":
			into = &o.follower
		case "CronJob":
			into = &o.backup
		case "ServiceMonitor":
			into = &o.monitor
		case "Job":
			o.hooks = append(o.hooks, batch.Job{})
			into = &o.hooks[len(o.hooks)-1]
		case "Service":
			o.services = append(o.services, core.Service{})
			into = &o.services[len(o.services)-1]
		default:
			t.Fatalf("the chart renders a %q: add it to this test", kind.Kind)
		}
		if err := yaml.UnmarshalStrict(text, into); err != nil {
			t.Errorf("%s: %v", kind.Kind, err)
		}
	}
	return o
}

func TestChart(t *testing.T) {
	o := render(t, "--set=replicas=4", "--set=settings.default-n=5", "--set=settings.max-value=8388608", "--set=settings.redis=0.0.0.0:6379")
	spec := o.nodes.Spec
	retained := apps.StatefulSetPersistentVolumeClaimRetentionPolicy{
		WhenDeleted: apps.RetainPersistentVolumeClaimRetentionPolicyType, WhenScaled: apps.RetainPersistentVolumeClaimRetentionPolicyType,
	}
	if *spec.Replicas != 4 || *spec.PersistentVolumeClaimRetentionPolicy != retained || o.budget.Spec.MaxUnavailable.IntValue() != 1 {
		t.Errorf("%d nodes, volumes %+v, budget %+v", *spec.Replicas, spec.PersistentVolumeClaimRetentionPolicy, o.budget.Spec)
	}
	node := spec.Template.Spec.Containers[0]
	if h := node.ReadinessProbe.HTTPGet.HTTPHeaders; len(h) != 1 || h[0].Name != "Prefer" || h[0].Value != "allow-full" {
		t.Errorf("the readiness probe has the headers %v, so full disks would empty the Service", h)
	}
	if probe := node.ReadinessProbe.HTTPGet; probe.Path != "/readyz?synced" || probe.Port.StrVal != node.Ports[0].Name {
		t.Errorf("unexpected readiness probe %+v", probe)
	}
	for _, s := range o.services {
		if !selects(s.Spec.Selector, spec.Template.Labels) {
			t.Errorf("service %s selects %v, the nodes have %v", s.Name, s.Spec.Selector, spec.Template.Labels)
		}
	}
	if o.backup != nil || o.monitor != nil || spec.Template.Spec.Affinity != nil || len(spec.Template.Spec.Volumes) != 2 {
		t.Errorf("an optional part is on by default: %+v", o)
	}
	const only = "--only=shop-starling-0,shop-starling-1,shop-starling-2,shop-starling-3"
	if args := o.hooks[0].Spec.Template.Spec.Containers[0].Args; !slices.Contains(args, only) {
		t.Errorf("unexpected arguments of the pre-upgrade hook: %q", args)
	}
	if len(o.settings.Data) != 4 {
		t.Errorf("the ConfigMap has settings for %d nodes, want 4", len(o.settings.Data))
	}
	for name, text := range o.settings.Data {
		first := name == "shop-starling-0.toml"
		for line, want := range map[string]bool{
			"bootstrap = true\n": first, "expect = 4\n": first, "default-n = 5\n": true, "max-value = 8388608\n": true,
			`redis = "0.0.0.0:6379"`: true,
		} {
			if strings.Contains(text, line) != want {
				t.Errorf("%s: %q is %t:\n%s", name, line, !want, text)
			}
		}
	}
}

// A setting given in the chart's values must override the default, even if its value is false. No environment
// variable may override that setting.
func TestChartSettingsTakeEffect(t *testing.T) {
	o := render(t, "--set=settings.rejoin-empty=false,settings.zone=east,settings.shutdown-delay=0s",
		"--set=settings.listen=0.0.0.0:7000,settings.gossip=0.0.0.0:7001,settings.allowed-hosts={kv.example.org}")
	text := o.settings.Data["shop-starling-1.toml"]
	for _, want := range []string{
		"rejoin-empty = false\n", `allowed-hosts = ["kv.example.org","shop-starling",`, `seeds = ["shop-starling-nodes:7001"]`,
	} {
		if !strings.Contains(text, want) {
			t.Errorf("no %q in:\n%s", want, text)
		}
	}
	node := o.nodes.Spec.Template.Spec.Containers[0]
	for _, variable := range node.Env {
		if variable.Name == "STARLING_ZONE" || variable.Name == "STARLING_SHUTDOWN_DELAY" {
			t.Errorf("%s overrides the setting", variable.Name)
		}
	}
	if node.Ports[0].ContainerPort != 7000 || !slices.Contains(node.Lifecycle.PreStop.Exec.Command, "--endpoint=127.0.0.1:7000") {
		t.Errorf("the ports %v or the preStop hook %q ignore the listen setting", node.Ports, node.Lifecycle.PreStop.Exec.Command)
	}
}

func TestChartGivesASingleNodeNoSeeds(t *testing.T) {
	text := render(t, "--set=replicas=1").settings.Data["shop-starling-0.toml"]
	if !strings.Contains(text, "bootstrap = true\n") || strings.Contains(text, "seeds") {
		t.Errorf("the node would not create a cluster:\n%s", text)
	}
}

// The hooks and the backup job must be able to pull from the same registry, and run on the same machines, as the nodes.
func TestChartSchedulingValuesReachEveryPod(t *testing.T) {
	o := render(t, "--set=imagePullSecrets[0].name=registry,tolerations[0].key=storage,nodeSelector.pool=fast,priorityClassName=high",
		"--set=podAnnotations.team=shop", backupToVolume)
	specs := append(make([]core.PodSpec, 0, 2+len(o.hooks)), o.nodes.Spec.Template.Spec, o.backup.Spec.JobTemplate.Spec.Template.Spec)
	for _, hook := range o.hooks {
		specs = append(specs, hook.Spec.Template.Spec)
	}
	for _, spec := range specs {
		if len(spec.ImagePullSecrets) != 1 || len(spec.Tolerations) != 1 ||
			spec.NodeSelector["pool"] != "fast" || spec.PriorityClassName != "high" {
			t.Errorf("a pod lacks the values: %+v", spec)
		}
	}
	if annotations := o.nodes.Spec.Template.Annotations; annotations["team"] != "shop" {
		t.Errorf("annotations: %v", annotations)
	}
}

// The Helm hook that asks whether a node can safely stop must not block a rollback. Nor may it block the
// upgrade of a cluster that is too small to ever stop a node safely.
func TestChartOKToStopHookRunsOnlyWhereItCanPass(t *testing.T) {
	for set, want := range map[string]string{"replicas=3": "pre-upgrade", "replicas=2": "", "settings.default-n=2": ""} {
		var events string
		for _, hook := range render(t, "--set="+set).hooks {
			if slices.Contains(hook.Spec.Template.Spec.Containers[0].Args, "ok-to-stop") {
				events = hook.Annotations["helm.sh/hook"]
			}
		}
		if events != want {
			t.Errorf("%s: the hook runs at %q, want %q", set, events, want)
		}
	}
}

// TestChartRejectsInvalidValues checks that Helm rejects values with which no node could start, before it
// creates any object.
func TestChartRejectsInvalidValues(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("helm is missing")
	}
	for _, set := range []string{
		"replicas=0", "replica=5", "secretName=", "settings.seeds.a=b", "settings.name=n1", "settings.bootstrap=true",
		"requireZone=yes", "tls.secret=a", "tls.secretName=My_Secret", "serviceAnnotations.a.b=c", "serviceMonitor.interval=often",
		"backup.keep=-1", "backup.schedule=0 3 * *", "backup.repository=gs://backups", "backup.repository=/backup/../data",
	} {
		if out, err := exec.CommandContext(t.Context(), "helm", "template", chartDir, "--set="+set).CombinedOutput(); err == nil {
			t.Errorf("the invalid value %s was accepted: %s", set, out)
		}
	}
}

func TestChartNamesTheRemedyForImpossibleCombinations(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("helm is missing")
	}
	for args, remedy := range map[string]string{
		"--set=requireZone=true --kube-version=1.34.9":    "upgrade Kubernetes",
		"--set=requireZone=true,settings.zone=east":       "remove one of them",
		"--set=tls.secretName=own,settings.tls-key=/key":  "remove settings.tls-key",
		"--set=backup.enabled=true":                       "set backup.repository",
		"--set=serviceMonitor.enabled=true":               "set serviceMonitor.secretName",
		backupToS3 + ",backup.claimName=backups":          "remove backup.claimName",
		backupToS3 + ",backup.credentialsSecretName=":     "set backup.credentialsSecretName",
		backupToVolume + ",backup.claimName=":             "set backup.claimName",
		backupToVolume + ",backup.caSecretName=ca":        "remove them",
		backupToVolume + ",settings.admin=127.0.0.1:8801": "remove settings.admin",
		withMonitor + ",settings.admin=localhost:8801":    "remove settings.admin",
		withMonitor + ",tls.secretName=own":               "set serviceMonitor.serverName",
	} {
		out, err := exec.CommandContext(t.Context(), "helm", append([]string{"template", chartDir}, strings.Fields(args)...)...).CombinedOutput()
		if err == nil || !strings.Contains(string(out), remedy) {
			t.Errorf("%s: want a failure with %q, got %v: %.300s", args, remedy, err, out)
		}
	}
}

// TestChartOptionalParts checks the fields that only Kubernetes or the Prometheus Operator can act on.
func TestChartOptionalParts(t *testing.T) {
	o := render(t, "--namespace=prod", "--kube-version=v1.35.1-eks-1", "--set=requireZone=true,serviceAnnotations.team=shop",
		backupToVolume+",backup.schedule=@hourly", withMonitor+",serviceMonitor.labels.release=prometheus,serviceMonitor.interval=15s")
	for _, s := range o.services {
		if forClients := s.Spec.ClusterIP != core.ClusterIPNone; (s.Annotations["team"] == "shop") != forClients {
			t.Errorf("service %s has the annotations %v", s.Name, s.Annotations)
		}
	}
	machines := o.nodes.Spec.Template.Spec.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution
	rule := machines.NodeSelectorTerms[0].MatchExpressions[0]
	if rule.Key != core.LabelTopologyZone || rule.Operator != core.NodeSelectorOpExists {
		t.Errorf("nodes may run on machines without a zone: %+v", rule)
	}
	if cron := o.backup.Spec; cron.Schedule != "@hourly" || cron.ConcurrencyPolicy != batch.ForbidConcurrent {
		t.Errorf("backups have the schedule %q and the concurrency policy %q", cron.Schedule, cron.ConcurrencyPolicy)
	}
	job := o.backup.Spec.JobTemplate.Spec.Template
	if selects(o.budget.Spec.Selector.MatchLabels, job.Labels) || selects(o.services[0].Spec.Selector, job.Labels) {
		t.Errorf("the labels %v make the backup pod count as a node", job.Labels)
	}
	if args := job.Spec.Containers[0].Args; !slices.Contains(args, "verify") {
		t.Errorf("without backup.keep, the job ends with %q", args)
	}
	endpoint := o.monitor.Spec.Endpoints[0]
	if o.monitor.Metadata.Labels["release"] != "prometheus" || endpoint.Interval != "15s" ||
		endpoint.Relabelings[0].Replacement != "prod/shop-starling" {
		t.Errorf("unexpected ServiceMonitor %+v", o.monitor)
	}
}

// With --reuse-values, Helm does not add the values that an earlier chart lacked. Setting a value to null has the same effect.
func TestChartRendersWithoutNewerValues(t *testing.T) {
	render(t, "--set=tls=null,backup=null,serviceMonitor=null,requireZone=null,serviceAnnotations=null")
	got := render(t, backupToVolume+",backup.schedule=null,backup.timeZone=null,backup.deadlineSeconds=null,backup.keep=null",
		withMonitor+",serviceMonitor.labels=null")
	if want := render(t, backupToVolume, withMonitor); !reflect.DeepEqual(got, want) {
		t.Errorf("the defaults in the templates differ from values.yaml:\n%+v\nwant\n%+v", got.backup, want.backup)
	}
}

func TestChartRunsFollower(t *testing.T) {
	o := render(t, backupToS3+",backup.keep=3,backup.follow=true,backup.withTokens=true,backup.window=null")
	pod, prune := o.follower.Spec.Template, o.backup.Spec.JobTemplate.Spec.Template.Spec.Containers[0]
	const want = "backup follow s3://backups/shop --endpoint=shop-starling:8701 --secret-file=/run/starling/secret --with-tokens"
	if got := strings.Join(pod.Spec.Containers[0].Args, " "); got != want || !slices.Contains(prune.Args, "--window=7d") {
		t.Errorf("the follower runs %q, and the job %q", got, prune.Args)
	}
	if steps := o.backup.Spec.JobTemplate.Spec.Template.Spec.InitContainers; len(steps) != 2 ||
		strings.Join(steps[1].Args, " ") != "backup verify s3://backups/shop" {
		t.Errorf("the job does not verify both the latest restore point and the new backup: %+v", steps)
	}
	if !selects(o.follower.Spec.Selector.MatchLabels, pod.Labels) || selects(o.nodes.Spec.Selector.MatchLabels, pod.Labels) {
		t.Errorf("the follower's labels %v must match only its own selector", pod.Labels)
	}
	if render(t, backupToS3).follower != nil {
		t.Error("a follower runs without backup.follow")
	}
}

func TestChartVerifiesBeforePruning(t *testing.T) {
	o := render(t, backupToS3+",backup.keep=1,backup.credentialsSecretName=,backup.serviceAccountName=backups")
	spec := o.backup.Spec.JobTemplate.Spec.Template.Spec
	steps := make([]string, 0, 3)
	for _, c := range slices.Concat(spec.InitContainers, spec.Containers) {
		steps = append(steps, c.Args[1])
	}
	if !slices.Equal(steps, []string{"create", "verify", "prune"}) || len(spec.Containers) != 1 || spec.ServiceAccountName != "backups" {
		t.Errorf("the job runs %q as %q, the last %d concurrently", steps, spec.ServiceAccountName, len(spec.Containers))
	}
}
