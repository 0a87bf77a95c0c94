# pve.pl METHOD [ARGUMENT]...: calls the plugin for the storage $STORAGE, and prints the result. The argument "-" is
# undefined, "<" and ">" are the standard streams. The base class is this project's reading of Proxmox's.
use v5.36;

package PVE::Storage::Plugin {
    BEGIN { $INC{'PVE/Storage/Plugin.pm'} = 1 }

    sub find_free_diskname ($class, $storage, $config, $guest, @) {
        my $images = $class->list_images($storage, $config, $guest);
        my %taken = map { $_->{volid} =~ /-disk-(\d+)$/ ? ($1, 1) : () } @$images;
        return "vm-$guest-disk-" . (grep { !$taken{$_} } 0 .. 99)[0];
    }

    sub cluster_lock_storage ($, $, $, $, $code) { $code->() }
}

sub PVE::Storage::APIVER () { $ENV{APIVER} }

$SIG{__WARN__} = sub ($text) { $text =~ /^blkrepl:/ ? print STDERR $text : die $text };
require BlkreplPlugin;

my ($method, @words) = @ARGV;
my ($storage, $config) = ($ENV{STORAGE} // 'vms', { pool => $ENV{POOL} // 'fast', 'min-copies' => $ENV{MIN_COPIES} });
my %special = ('-' => undef, '<' => \*STDIN, '>' => \*STDOUT);
@words = map { exists $special{$_} ? $special{$_} : $_ } @words;
my @first = $method =~ /^(path|volume_has_feature)$/ ? ($config, shift @words, $storage)
    : $method =~ /^(volume_|clone_image|rename_volume|qemu_)/ ? ($config, $storage)
    : ($storage, $config);
my @result = PVE::Storage::Custom::BlkreplPlugin->$method(@first, @words);
say join(' ', map { ref $_ eq 'ARRAY' ? sort map { $_->{volid} } @$_ : $_ // '-' } @result) if @result;
