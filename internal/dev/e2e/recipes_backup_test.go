//go:build e2e

package e2e

import (
	"os"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var backupScenarios = map[string]scenario{
	"Create a backup":          restoreAfterRecipe("/backup/shop"),
	"Back up to S3":            restoreAfterRecipe("s3://backups/shop"),
	"Schedule nightly backups": restoreAfterRecipe("s3://backups/shop --with-tokens"),
	"Encryption":               restoreAfterRecipe("/backup/shop-encrypted --key-file shop.key"),
	"Verify a backup": func(r *rehearsal) {
		r.start(1)
		r.createBackup()
		r.runRest()
		r.loseCluster()
		r.run("starling backup restore /backup/shop")
	},
	"Prepare": func(r *rehearsal) {
		r.start(1)
		recipes := readRecipes(r.t)
		r.commands = append(r.commands, recipes["Schedule nightly backups"]...)
		r.runRest()
		r.loseCluster()
		r.commands, r.examples["/backup/shop"] = recipes["Restore into a new cluster"], "s3://backups/shop"
	},
	"Access tokens": func(r *rehearsal) {
		r.start(1)
		r.run("starling token create --role read --secret-file /etc/starling/secret >token")
		r.runThrough("create")
		r.loseCluster()
		r.runRest()
		r.run("starling access close --secret-file /etc/starling/secret; STARLING_TOKEN=$(cat token)")
	},
	"Repair a damaged repository": func(r *rehearsal) {
		r.start(1)
		r.createBackup()
		r.run("for pack in /backup/shop/packs/*; do printf %064d 0 | dd of=$pack conv=notrunc; done")
		r.runRest()
		r.createBackup()
		r.loseCluster()
		r.run("starling backup restore /backup/shop")
	},
	"Restore a backup": func(r *rehearsal) {
		r.start(1)
		r.createBackup()
		r.run("starling delete carts/ann; starling put carts/bob newer")
		r.want = r.readData()
	},
	"Restore deleted data": func(r *rehearsal) {
		r.start(1)
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("redis-cli -p 8751 del user:ann")
		r.want = r.readData()
		r.run("starling delete carts --prefix eu/ --yes")
		r.createBackup()
	},
	"Restore a bucket, a Redis database or some keys": func(r *rehearsal) {
		r.start(1)
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("starling delete carts/bob")
		r.want = r.readData()
		r.run("redis-cli -p 8751 flushdb; starling delete carts --prefix eu/ --yes; starling delete carts/ann")
		r.runRest()
		r.run("grep -x milk ann.value")
	},
	"Restore into another bucket": func(r *rehearsal) {
		r.start(1)
		r.createBackup()
		r.run("starling export redis-0~one | grep user: >users; redis-cli -p 8751 set user:ann newer")
		r.want = r.readData()
		r.runRest()
		r.run(`starling export redis-1~one | grep '"key"' | diff users -; redis-cli -p 8751 -n 1 get user:ann | grep token`)
	},
	"Restore into a new cluster": func(r *rehearsal) {
		r.start(1)
		r.createBackup()
		r.loseCluster()
	},
	"Fill gaps from an older backup": func(r *rehearsal) {
		r.start(1)
		r.examples["2026-12-21T0200"] = r.createBackup()
		r.run("starling delete carts/bob")
		r.want = r.readData()
		r.createBackup()
		r.run("cp -a /backup/shop/packs intact; starling put carts/ann lost")
		r.createBackup()
		r.loseCluster()
		r.run("rm -r /backup/shop/packs; mv intact /backup/shop/packs; ! starling backup restore /backup/shop")
	},
	"Records": func(r *rehearsal) {
		requirePrograms(r.t, "python3")
		r.start(1)
		r.createBackup()
		r.runRest()
		r.run(`for pack in /backup/shop/packs/*; do python3 program.py $pack; done >values
			test $(grep -c "^carts \(.*\) value b'tea for \1'$" values) = 17`)
	},
	"Export files": func(r *rehearsal) {
		requirePrograms(r.t, "jq")
		r.start(1)
		r.run("starling export carts >carts.jsonl")
		r.run(r.commands[0].text + ` | grep -Fx '{"key":"eu/tags","member":"paid"}'`)
	},

	"Undo a bad deploy in one prefix": func(r *rehearsal) {
		r.start(1)
		r.run("starling bucket set carts --ttl 1h")
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("starling put carts/us/1 good")
		r.want = r.readData()
		r.run("starling put carts/eu/1 bad; starling delete carts/eu/2; starling put carts/eu/new bad; starling set add carts/eu/tags bad")
		spoiled := r.readData()
		r.runThrough("--dry-run")
		r.expectData(spoiled)
	},
	"After a restore into a new cluster": func(r *rehearsal) {
		r.start(1)
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("starling put carts/eu/1 bad; starling delete carts/eu/2; starling put carts/eu/new bad; starling set add carts/eu/tags bad")
		r.createBackup()
		r.loseCluster()
		r.run("starling backup restore /backup/shop")
	},
	"Linked buckets": func(r *rehearsal) {
		r.start(1)
		r.run(`starling export carts >carts; starling export redis-0~one >database; peer=$STARLING_ENDPOINT
			starling token create --role admin --secret-file /etc/starling/secret >peer.token
			starling ca --secret-file /etc/starling/secret >peer.pem`)
		r.switchCluster(1)
		r.nodes[0].Start()
		r.run(`starling import database
			starling link add carts --types --from https://$peer --peer-token-file peer.token --peer-ca peer.pem --secret-file /etc/starling/secret
			starling link status --wait 1m`)
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("starling put carts/eu/1 bad --endpoint $peer; starling delete carts/eu/2; starling link status --wait 1m --endpoint $peer")
		r.runRest()
		r.run("starling export carts --endpoint $peer | diff carts -")
	},
	"Undo FLUSHDB": func(r *rehearsal) {
		r.start(1)
		r.examples["2026-12-20T0300"] = r.createBackup()
		r.run("redis-cli -p 8751 flushdb; redis-cli -p 8751 rpush jobs c; redis-cli -p 8751 set newer 1")
	},

	"Continuous backup": func(r *rehearsal) {
		r.start(1)
		r.runThrough("follow")
		r.storePoint()
		r.runRest()
		r.loseCluster()
		r.run("starling backup restore /backup/shop")
	},
	"Restore to a time": func(r *rehearsal) {
		r.start(1)
		r.startFollower("starling backup follow /backup/shop")
		r.examples["2026-12-31T14:05:00Z"] = r.storePoint()
		r.run("starling put carts/ann too-late")
		r.follower.awaitPoint()
		r.loseCluster()
	},
	"Run a follower": func(r *rehearsal) {
		r.start(1)
		r.run("REPOSITORY=s3://backups/shop AWS_ACCESS_KEY_ID=ann AWS_SECRET_ACCESS_KEY=secret")
		r.runRest()
		r.storePoint()
		r.loseCluster()
		r.run("starling backup restore $REPOSITORY")
	},
	"Retention": func(r *rehearsal) {
		r.start(1)
		r.startFollower("starling backup follow /backup/shop")
		at := r.storePoint()
		r.run("starling put carts/ann too-late")
		r.createBackup()
		r.loseCluster()
		r.runRest()
		r.run("starling backup restore /backup/shop --at " + at)
	},
}

// restoreAfterRecipe returns the scenario for a recipe that only takes a backup.
func restoreAfterRecipe(arguments string) scenario {
	return func(r *rehearsal) {
		r.start(1)
		r.runRest()
		r.loseCluster()
		r.run("starling backup restore " + arguments)
	}
}

func (r *rehearsal) createBackup() (id string) {
	return strings.Fields(r.readOutput("starling backup create /backup/shop"))[0]
}

// changeData makes writes that the recipe must preserve.
func (r *rehearsal) changeData() {
	r.run("starling put carts/us/1 newer; starling delete carts/bob; redis-cli -p 8751 lpop jobs")
	r.want = r.readData()
}

// storePoint changes the data, and returns the time of a restore point that has the changes.
func (r *rehearsal) storePoint() string {
	r.changeData()
	return r.follower.awaitPoint().Time.Format(time.RFC3339Nano)
}

// loseCluster kills the cluster and its follower, and starts an empty cluster.
func (r *rehearsal) loseCluster() {
	if r.follower != nil {
		_ = r.follower.stopWith(os.Kill)
	}
	r.nodes[0].Kill()
	r.switchCluster(1)
	clustertest.StartAll(r.nodes[0])
}
