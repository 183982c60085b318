# Usage: perl -T call.pl PYTHON DIRECTORY METHOD ARGUMENTS
#
# Calls a method of the plugin in taint mode, as the daemons of Proxmox VE do, and prints its results as a JSON list.
# ARGUMENTS is a JSON list, in which {"open": [MODE, PATH]} stands for a stream. DIRECTORY has the configurations of
# this host's guests, the monitors of their QEMU, and the server's directory.
use v5.36;

use JSON::PP ();
use Scalar::Util qw(tainted);
use Time::HiRes qw(time);

use PVE::Storage::Custom::SheepdogPlugin;

sub opened ($mode, $path) {
    open(my $stream, $mode, $path) or die "cannot open $path: $!\n";
    return $stream;
}

$SIG{__WARN__} = sub ($warning) { die $warning };
$SIG{TERM} = sub (@) { die "the task is cancelled\n" };
my ($python, $directory, $method, $arguments) = map { /(.*)/s } @ARGV;
$PVE::Storage::Custom::SheepdogPlugin::PROGRAM[0] = $python;
$PVE::Storage::Custom::SheepdogPlugin::GUESTS_HERE = $PVE::Storage::Custom::SheepdogPlugin::MONITORS = $directory;
$PVE::Storage::Custom::SheepdogPlugin::SERVER = "$directory/sheepdog-proxmox/sock";

my $json = JSON::PP->new->ascii;
my @arguments = map { ref eq 'HASH' && $_->{open} ? opened($_->{open}->@*) : $_ } $json->decode($arguments)->@*;
my $began = time;
my $result = $json->encode([PVE::Storage::Custom::SheepdogPlugin->$method(@arguments)]);
say STDERR time - $began if $ENV{PRINT_SECONDS};
die "the result is tainted\n" if tainted($result);
print $result;
