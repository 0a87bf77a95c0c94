# blkrepl as a storage of Proxmox VE: /usr/share/doc/blkrepl/docs/how-to/proxmox.md.
#
# Each method translates its call into commands of blkrepl, which makes all decisions. Proxmox runs it in taint mode.
package PVE::Storage::Custom::BlkreplPlugin;

use v5.36;

use Digest::SHA qw(sha256_hex);
use IO::Select;
use JSON::PP qw(decode_json);
use List::Util qw(max min);
use POSIX ();
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

use parent 'PVE::Storage::Plugin';

# Time limits in seconds. Proxmox breaks its lock on a storage after a minute.
our %LIMIT = (status => 1.8, look => 10, change => 50, long => 3600);
my ($API_MIN, $API_MAX) = (10, 15);
my $NAME_BYTES_MAX = 64;
my $CHUNK_BYTES = 1 << 20;

push @PVE::Storage::Plugin::SHARED_STORAGE, 'blkrepl';

# Runs code in a child process, which is killed after so many seconds. Returns whether it has succeeded, and its output.
# The alarm clock is Proxmox's own.
my sub limited ($seconds, $what, $code) {
    local $SIG{CHLD} = 'DEFAULT';
    pipe(my $from, my $to) or die "blkrepl: no pipe: $!\n";
    my $pid = fork() // die "blkrepl: no process: $!\n";
    if (!$pid) {
        my $is_done = eval { $code->($to); 1 };
        syswrite($to, $@);
        POSIX::_exit($is_done ? 0 : 1);
    }
    close($to);
    my ($end, $said) = (clock_gettime(CLOCK_MONOTONIC) + $seconds, '');
    while ((my $left = $end - clock_gettime(CLOCK_MONOTONIC)) > 0) {
        next if !IO::Select->new($from)->can_read($left) || (sysread($from, $said, 65536, length $said) // 1);
        waitpid($pid, 0);
        return ($? == 0, $said =~ /(.*)/s);
    }
    kill('KILL', $pid);
    # A process that waits for a device does not die at once.
    for (1 .. 10) { waitpid($pid, POSIX::WNOHANG) ? last : Time::HiRes::sleep(0.005) }
    die "blkrepl: no end of $what within $seconds s; see `blkrepl health`\n";
}

# Returns the JSON of a command, which has the key "error" after a refusal.
my sub attempt ($limit, @words) {
    my (undef, $said) = limited($LIMIT{$limit}, "`@words`", sub ($to) {
        local %ENV = (PATH => '/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin');
        my $null = POSIX::open('/dev/null', POSIX::O_RDWR);
        POSIX::dup2(@$_) for [fileno($to), 1], [$null, 0], [$null, 2];
        exec('blkrepl', '--json', map { /(.*)/s } @words) or die "cannot start blkrepl: $!\n";
    });
    return eval { decode_json($said) } // die "blkrepl: `@words` has failed; type it to see why. $said\n";
}

my sub checked ($answer) {
    die "blkrepl: $answer->{error}{text}\n" if ref $answer eq 'HASH' && $answer->{error};
    return $answer;
}

my sub blkrepl (@call) { checked(attempt(@call)) }

# A removal that was cut short is repeated.
my sub unless_gone (@call) {
    my $answer = attempt(@call);
    checked($answer) if $answer->{error} && $answer->{error}{kind} ne 'not_found';
    return;
}

# The volume of an image, or the export of its snapshot. A name that is too long ends in a hash.
my sub volume ($storage, $image, $snapshot = undef) {
    __PACKAGE__->parse_volname($image);
    my $name = "${storage}_$image";
    $name = substr($name, 0, $NAME_BYTES_MAX - 17) . '-' . substr(sha256_hex($name), 0, 16)
        if length $name > $NAME_BYTES_MAX;
    # Some of Proxmox's own snapshots begin with "_". No snapshot of a user begins with a digit.
    return length($snapshot // '') ? "$name\@" . ($snapshot =~ s/^_/0_/r) : $name;
}

# The options that record the whole name of an image, under the name of its volume.
my sub label ($storage, $image) {
    my $name = volume($storage, $image);
    return $name eq "${storage}_$image" ? () : ('--label', "proxmox/$name=${storage}_$image");
}

my sub copies ($config) { $config->{copies} // 2 }

my sub create ($storage, $config, $image, @options) {
    push @options, '--pool', $config->{pool} if length($config->{pool} // '');
    push @options, '--copies', copies($config), '--near', blkrepl('look', qw(guest node))->{node};
    push @options, '--min-copies', $config->{'min-copies'} if ($config->{'min-copies'} // 8) < copies($config);
    blkrepl('change', qw(volume create), volume($storage, $image), label($storage, $image), @options);
    return $image;
}

my sub whole_blocks ($bytes) { POSIX::ceil($bytes / 4096) * 4 . 'KiB' }

# Waits for the end of a clone.
my sub finish ($storage, $image) { blkrepl('long', qw(guest await), volume($storage, $image)) }

my sub vacate ($storage, $image) {
    unless_gone('change', qw(volume deactivate --everywhere --timeout 20s), volume($storage, $image));
}

my sub rename_image ($storage, $old, $new) {
    my @label = label($storage, $new);
    finish($storage, $old);
    vacate($storage, $old);
    blkrepl('change', qw(volume set), volume($storage, $old), @label) if @label;
    blkrepl('change', qw(volume rename), volume($storage, $old), '--to', volume($storage, $new));
    return $new;
}

my sub activate (@words) { blkrepl('long', qw(volume activate), @words)->{devices}[0] }

# Proxmox warns of an older number at each command, and does not load a plugin with a newer one.
sub api (@) { max($API_MIN, min($API_MAX, PVE::Storage::APIVER())) }

sub type (@) { 'blkrepl' }

sub plugindata (@) {
    my %content = map { $_ => 1 } qw(images rootdir);
    return { content => [{%content}, {%content}], format => [{ raw => 1 }, 'raw'], 'sensitive-properties' => {} };
}

# Proxmox defines "pool" itself, and refuses a second definition.
sub properties (@) {
    my %range = (type => 'integer', minimum => 1, maximum => 8);
    return {
        copies => { description => 'How many nodes hold each new blkrepl volume.', default => 2, %range },
        'min-copies' => { description => 'How many of them have to be up when it is created.', %range },
    };
}

sub options (@) {
    return { map { $_ => { optional => 1 } } qw(pool copies min-copies content nodes disable shared bwlimit) };
}

# Any name with a guest's number will do, because Proxmox keeps inventing them.
sub parse_volname ($, $image, @) {
    my ($name, $kind, $guest) = $image =~ /\A((vm|base)-([0-9]+)-[A-Za-z0-9_.-]+)\z/
        or die "blkrepl: '$image' is no name of an image, such as vm-100-disk-0\n";
    return ('images', $name, $guest, undef, undef, $kind eq 'base', 'raw');
}

sub path ($class, $, $image, $storage, $snapshot = undef, @) {
    my ($path) = ('/dev/blkrepl/' . volume($storage, $image, $snapshot)) =~ /(.*)/s;
    return wantarray ? ($path, ($class->parse_volname($image))[2, 0]) : $path;
}

sub qemu_blockdev_options ($class, $config, $storage, $image, $ = undef, $options = {}, @) {
    my $path = $class->path($config, $image, $storage, $options->{'snapshot-name'});
    return { driver => 'host_device', filename => $path };
}

sub on_add_hook ($, $, $config, @) {
    blkrepl('look', qw(guest room), copies($config), $config->{pool} || ());
    return;
}

# It is a volume's activation that waits for the quorum.
sub activate_storage (@) { 1 }
sub deactivate_storage (@) { 1 }

sub status ($, $, $config, @) {
    my $room = eval { blkrepl('status', qw(guest room), copies($config), $config->{pool} || ()) };
    warn $@ if !$room;
    return $room ? ($room->{size}, $room->{free}, $room->{size} - $room->{free}, 1) : (0, 0, 0, 0);
}

sub list_images ($class, $storage, $, $guest = undef, $wanted = undef, @) {
    my @found;
    for my $volume (grep { !$_->{retired} } blkrepl('look', qw(volume list))->@*) {
        my $whole = $volume->{labels}{"proxmox/$volume->{name}"} // $volume->{name};
        my ($image) = $whole =~ /\A\Q$storage\E_(.*)/ or next;
        my $owner = eval { ($class->parse_volname($image))[2] } // next;
        next if $wanted ? !grep { $_ eq "$storage:$image" } @$wanted : defined $guest && $owner != $guest;
        push @found, { volid => "$storage:$image", vmid => $owner, format => 'raw', size => $volume->{size} };
    }
    return \@found;
}

sub volume_size_info ($, $, $storage, $image, @) {
    my $volume = blkrepl('look', qw(volume show), volume($storage, $image));
    my $taken = max(map { $_->{place}{taken_bytes} // 0 } $volume->{replicas}->@*);
    return wantarray ? ($volume->{size}, 'raw', min($taken, $volume->{size}), undef) : $volume->{size};
}

sub alloc_image ($class, $storage, $config, $guest, $format, $image, $kib, @) {
    die "blkrepl: images are raw, not $format\n" if $format ne 'raw';
    $image ||= $class->find_free_diskname($storage, $config, $guest, 'raw');
    die "blkrepl: the name $image does not begin with vm-$guest-\n" if index($image, "vm-$guest-") != 0;
    return create($storage, $config, $image, '--size', whole_blocks($kib * 1024));
}

sub free_image ($, $storage, $, $image, @) {
    vacate($storage, $image);
    unless_gone('change', qw(volume delete --yes), volume($storage, $image));
    return undef;
}

sub activate_volume ($class, $storage, $, $image, $snapshot = undef, @) {
    my @options = $ENV{PVE_MIGRATED_FROM} ? ('--from', $ENV{PVE_MIGRATED_FROM}) : ();
    push @options, '--read-only' if ($class->parse_volname($image))[5];
    return activate(volume($storage, $image, $snapshot), @options);
}

# Containers are mounted after this call alone.
sub map_volume ($class, @call) { $class->activate_volume(@call) }

sub deactivate_volume ($, $storage, $, $image, $snapshot = undef, @) {
    blkrepl('change', qw(volume deactivate), volume($storage, $image, $snapshot));
    return 1;
}

sub volume_resize ($class, $config, $storage, $image, $bytes, $ = undef, $snapshot = undef, @) {
    die "blkrepl: a snapshot cannot grow\n" if $snapshot;
    finish($storage, $image);
    blkrepl('long', qw(volume resize), volume($storage, $image), '--size', whole_blocks($bytes));
    # This returns when the device has grown, which QEMU and resize2fs expect next.
    $class->activate_volume($storage, $config, $image) if -e $class->path($config, $image, $storage);
    return 1;
}

# Proxmox pauses a virtual machine, and on this request freezes a container, until all its disks have their snapshot.
sub volume_snapshot_needs_fsfreeze (@) { 1 }

sub volume_snapshot ($, $, $storage, $image, $snapshot, @) {
    finish($storage, $image);
    blkrepl('change', qw(snapshot create --pin), volume($storage, $image, $snapshot));
    return;
}

# Proxmox asks for each disk before it stops the guest, and rolls any of them back.
sub volume_rollback_is_possible ($, $, $storage, $image, $snapshot, @) {
    my ($name, $point) = split(/@/, volume($storage, $image, $snapshot));
    my $points = blkrepl('look', qw(snapshot list), $name)->{volumes}[0]{points};
    return 1 if grep { $_->{name} eq $point && $_->{kind} eq 'snapshot' } @$points;
    die "blkrepl: $name has lost the snapshot $point; see `blkrepl events`\n";
}

sub volume_snapshot_rollback ($, $, $storage, $image, $snapshot, @) {
    vacate($storage, $image);
    blkrepl('long', qw(snapshot rollback --yes), volume($storage, $image, $snapshot));
    return;
}

sub volume_snapshot_delete ($class, $config, $storage, $image, $snapshot, @) {
    $class->deactivate_volume($storage, $config, $image, $snapshot);
    return unless_gone('change', qw(snapshot delete --yes), volume($storage, $image, $snapshot));
}

sub create_base ($, $storage, $, $image, @) {
    return rename_image($storage, $image, $image =~ s/^vm-/base-/r);
}

# What Proxmox calls a linked clone is a full copy, which the nodes make. Its activation waits for the end.
sub clone_image ($class, $config, $storage, $image, $guest, $snapshot = undef, @) {
    my $new = $class->find_free_diskname($storage, $config, $guest, 'raw');
    return create($storage, $config, $new, '--no-wait', '--from', volume($storage, $image, $snapshot));
}

sub rename_volume ($class, $config, $storage, $image, $guest, $new = undef, @) {
    $new ||= $class->find_free_diskname($storage, $config, $guest, 'raw');
    return "$storage:" . rename_image($storage, $image, $new);
}

sub volume_has_feature ($class, $, $feature, $, $image, $snapshot = undef, @) {
    my @has = $snapshot ? qw(copy clone)
        : ($class->parse_volname($image))[5] ? qw(copy clone sparseinit)
        : qw(copy rename snapshot sparseinit template);
    return scalar(grep { $_ eq $feature } @has) || undef;
}

sub volume_export_formats ($, $, $, $, $ = undef, $base = undef, $with_snapshots = undef, @) {
    return $base || $with_snapshots ? () : 'raw+size';
}

sub volume_import_formats ($class, @call) { $class->volume_export_formats(@call) }

my sub check_stream ($format, $base, $with_snapshots) {
    die "blkrepl: a stream is raw+size, without snapshots\n" if $format ne 'raw+size' || $base || $with_snapshots;
}

my sub take ($from, $bytes) {
    my $data = '';
    while (length $data < $bytes) {
        my $got = sysread($from, $data, $bytes - length $data, length $data) // die "cannot read: $!\n";
        die "the stream ends too early\n" if !$got;
    }
    return $data;
}

my sub give ($to, $data) {
    substr($data, 0, syswrite($to, $data) // die("cannot write: $!\n"), '') while length $data;
}

# Copies between a stream and a device in a child, which gets ten seconds for each MiB. A new volume reads as zeroes.
my sub copy ($stream, $path, $is_import, $bytes) {
    my ($is_done, $why) = limited($LIMIT{long} + $bytes / $CHUNK_BYTES * 10, "the copy of $path", sub ($) {
        open(my $device, $is_import ? '+<:raw' : '<:raw', $path) or die "cannot open $path: $!\n";
        my ($from, $to) = $is_import ? ($stream, $device) : ($device, $stream);
        give($to, pack('Q<', $bytes)) if !$is_import;
        for (my $left = $bytes; $left > 0; $left -= $CHUNK_BYTES) {
            my $data = take($from, min($left, $CHUNK_BYTES));
            $is_import && $data !~ /[^\0]/ ? sysseek($to, length $data, 1) : give($to, $data);
        }
        !$is_import || $device->sync or die "cannot flush: $!\n";
    });
    die "blkrepl: $why" if !$is_done;
}

sub volume_export ($class, $config, $storage, $stream, $image, $format, $snapshot = undef, @more) {
    check_stream($format, @more[0, 1]);
    my $path = $class->activate_volume($storage, $config, $image, $snapshot);
    open(my $device, '<:raw', $path) or die "blkrepl: cannot open $path: $!\n";
    copy($stream, $path, 0, sysseek($device, 0, 2));
    return;
}

sub volume_import ($class, $config, $storage, $stream, $image, $format, $ = undef, @more) {
    check_stream($format, @more[0, 1]);
    my ($may_rename, $guest, $is_template) = ($more[2], ($class->parse_volname($image))[2, 5]);
    my ($has_size, $bytes) =
        limited($LIMIT{long}, 'the stream', sub ($to) { give($to, unpack('Q<', take($stream, 8))) });
    die "blkrepl: $bytes" if !$has_size;
    my $new = $class->cluster_lock_storage($storage, 1, undef, sub (@) {
        my $name = $image =~ s/^base-/vm-/r;
        my $exists = $class->list_images($storage, $config, undef, ["$storage:$image", "$storage:$name"])->@*;
        die "blkrepl: $image exists already\n" if $exists && !$may_rename;
        return $class->alloc_image($storage, $config, $guest, 'raw', $exists ? undef : $name, $bytes / 1024);
    });
    if (!eval { copy($stream, activate(volume($storage, $new)), 1, $bytes); 1 }) {
        my $why = $@;
        eval { $class->free_image($storage, $config, $new); 1 } or warn $@;
        die $why;
    }
    $class->deactivate_volume($storage, $config, $new);
    return "$storage:" . ($is_template ? $class->create_base($storage, $config, $new) : $new);
}

1;
